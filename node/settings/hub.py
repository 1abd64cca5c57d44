"""Models and datasets from the Hugging Face Hub: hub:NAME, or hub:ORG/NAME@REVISION.

They are downloaded once, into the cache of huggingface_hub. Only `hub:` makes a command contact
another host; a mistyped path never does. Only safetensors weights and plain data files are read,
because other formats can run code. Without a file pattern, a dataset's training split is used
(hub_splits.py).
"""

import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache as once
from pathlib import Path
from typing import Literal

import structlog

from shoal.node.common.errors import UnreachableError, UserError
from shoal.node.common.memory import gib
from shoal.node.common.progress import report_progress
from shoal.node.settings.hub_splits import as_patterns, training_files
from shoal.tables.source import FILES, OPTION_NAMES
from shoal.training.data.documents import FileDocuments
from shoal.training.errors import TrainingError
from shoal.training.weight_names import SHARDS, WHOLE, weight_names, weight_paths

PREFIX = "hub:"
# Weights, configuration and tokenizer, but no pickles or code. Some repositories also have copies
# of the weights for other libraries or precisions, which these patterns leave out. Weights with
# other names are downloaded once the index has named them.
MODEL_FILES = (WHOLE, SHARDS, "*.json", "*.txt", "*.model", "*.spm", "*.jinja", f"*_Dense/{WHOLE}")
# The dataset card, which is never used as training data.
PAGE = "README.md"
# Loading scripts are excluded.
DATA_FILES = ("*.txt", "*.jsonl", "*.jsonl.gz", "*.jsonl.zst", "*.parquet")
# Used only if a dataset has no DATA_FILES, because such files are otherwise metadata.
TABLE_FILES = ("*.json", "*.csv", "*.tsv")
_NAME = re.compile(r"hub:([\w.-]{1,96}(?:/[\w.-]{1,96})?)(?:@([\w./-]{1,128}))?")
_OPTION = rf"(?:{'|'.join(name for name in OPTION_NAMES if name != FILES)})=[^?&=#]{{1,128}}"
_DATA = re.compile(
    _NAME.pattern + rf"(?:#([^?&=#]{{1,256}}))?(?:\?({_OPTION}(?:&{_OPTION}){{0,8}}))?"
)
# Where huggingface_hub caches a revision of a model.
_SNAPSHOT = re.compile(r"/models--([^/]+)/snapshots/[^/]+$")


def local_model(
    model: Path | None, *, cache: Path | None = None, fetch: bool = True
) -> Path | None:
    """Resolve hub:NAME to a directory; other paths are returned unchanged.

    `cache` overrides the library's cache directory. If `fetch` is false, only the cache is used.
    Raises UserError if the Hub has no such model, and UnreachableError if the Hub does not respond
    and the model is not cached.
    """
    if model is None or not str(model).startswith(PREFIX):
        return model
    found = _NAME.fullmatch(str(model))
    if found is None:
        raise UserError(
            f"{model} is not a valid Hub name; write hub:NAME or hub:ORG/NAME, optionally with "
            "@REVISION"
        )
    cached = None if found[2] else _cached_model(found[1], cache)
    try:
        directory = _download("model", found[1], found[2], MODEL_FILES, cache, fetch=fetch)
        if (missing := _missing_weights(directory)) and missing != [WHOLE]:
            # The name of the directory is its revision, which a branch may have left meanwhile.
            _download("model", found[1], directory.name, missing, cache, fetch=fetch)
    except UnreachableError:
        if cached is None:
            raise
        directory = cached
    if not _is_complete(directory):
        # The newest revision was only partly downloaded before the Hub stopped responding.
        directory = cached or directory
    if not any(directory.rglob("*.safetensors")):
        raise UserError(
            f"{model} has no safetensors weights, the only format that Shoal reads; convert it or "
            "choose another model"
        )
    return directory


def is_downloaded(model: str) -> bool:
    """Whether the cache has all weights of hub:NAME. Raises UserError for an invalid name."""
    try:
        directory = local_model(Path(model), fetch=False)
    except UserError:
        if not _NAME.fullmatch(model):
            raise
        return False
    return directory is not None and _is_complete(directory)


def require_disk_space(model: str, size: int) -> None:
    """Raise UserError unless the cache's disk has space for what is missing of a model."""
    from huggingface_hub import constants

    cache, name = Path(constants.HF_HUB_CACHE), model.removeprefix(PREFIX).partition("@")[0]
    begun = sum(each.stat().st_size for each in _repository(name, cache).glob("blobs/*"))
    free = shutil.disk_usage(next(it for it in (cache, *cache.parents) if it.exists())).free
    if size - begun > free:
        raise UserError(
            f"{model} needs {gib(size)} of disk space, but {cache} has {gib(free)} free; free "
            "some space, or set HF_HUB_CACHE to a directory on another disk"
        )


def _repository(name: str, cache: Path | None) -> Path:
    from huggingface_hub import constants

    return Path(cache or constants.HF_HUB_CACHE) / f"models--{name.replace('/', '--')}"


def _cached_model(name: str, cache: Path | None) -> Path | None:
    """Return the newest revision of a model that is completely cached."""
    cached = [each for each in _repository(name, cache).glob("snapshots/*") if _is_complete(each)]
    return max(cached, key=lambda each: each.stat().st_mtime, default=None)


def _missing_weights(model: Path) -> list[str]:
    """Return the weight files that a model names but lacks; raises UserError."""
    try:
        return [name for name in weight_names(model) if not (model / name).is_file()]
    except TrainingError as error:
        raise UserError(str(error)) from None


def _is_complete(model: Path) -> bool:
    """Whether a directory has all weights of a model."""
    try:
        return bool(weight_paths(model))
    except TrainingError:
        return False


def base_setting(base: Path | None) -> str | None:
    """Return the value of train.base for a directory or hub:NAME; raises like `local_model`."""
    found = local_model(base)
    return None if found is None else str(found.resolve())


def model_name(directory: Path) -> str:
    """Return a model's public name: ORG/NAME if it is from the Hub, else the directory name."""
    found = _SNAPSHOT.search(directory.as_posix())
    return found[1].replace("--", "/") if found else directory.name


def local_data(data: str, *, fetch: bool = True) -> str:
    """Resolve hub:NAME@REVISION#PATTERN?text=COLUMN to a path; return other sources unchanged.

    If `fetch` is false, only the cache is used. Raises like `local_model`.
    """
    if not data.startswith(PREFIX):
        return data
    found = _DATA.fullmatch(data)
    if found is None:
        raise UserError(
            f"{data} is not a valid Hub name; write hub:NAME or hub:ORG/NAME, optionally followed "
            "by @REVISION, #FILES (such as #data/train-*.parquet) and ?text=COLUMN"
        )
    patterns = (
        found[3].split(",") if found[3] else _training_patterns(data, found[1], found[2], fetch)
    )
    if not all(_is_any(each, (*DATA_FILES, *TABLE_FILES)) for each in patterns):
        extensions = ", ".join(kind[1:] for kind in (*DATA_FILES, *TABLE_FILES))
        raise UserError(
            f"{data}: unsupported file type; the file names must end with one of {extensions}"
        )
    directory = _download("dataset", found[1], found[2], patterns, fetch=fetch)
    # The directory may hold files of other patterns, or of other programs.
    local = f"{directory}?files={','.join(patterns)}" + (f"&{found[4]}" if found[4] else "")
    try:
        FileDocuments.of(local).stamps()
    except TrainingError:
        raise UserError(
            f"{data}: the dataset has no files that match {' or '.join(patterns)}"
        ) from None
    return local


def _training_patterns(data: str, name: str, revision: str | None, fetch: bool) -> Sequence[str]:
    """Return patterns for the files of the training split; raises like `local_model`."""
    with _hub_errors("dataset", name, revision):
        files, configs = _listing(name, revision, fetch)
    data_files = [each for each in files if _is_any(each, DATA_FILES)]
    files = data_files or [each for each in files if _is_any(each, TABLE_FILES)]
    chosen = training_files(files, configs)
    rest = sorted(set(files) - set(chosen))
    if rest and not chosen:
        raise UserError(
            f"{data} has no training split; select files by appending a pattern such as #{rest[0]}"
        )
    if rest and fetch:
        more = f" and {len(rest) - 1} more" if len(rest) > 1 else ""
        _notify(
            f"{data}: using only the training split and skipping {rest[0]}{more}; select other "
            "files with #FILES"
        )
    return as_patterns(chosen, files) or DATA_FILES


def _is_any(file: str, extensions: Sequence[str]) -> bool:
    return file.endswith(tuple(kind[1:] for kind in extensions))


def _listing(name: str, revision: str | None, fetch: bool) -> tuple[list[str], object]:
    """Return a dataset's files and the `configs` of its card, from the Hub or else the cache."""
    from huggingface_hub import HfApi, hf_hub_download
    from huggingface_hub.errors import LocalEntryNotFoundError

    if not fetch:
        return _cached_listing(name, revision)
    try:
        # With an explicit list of files the library would try a dead connection for 30 s.
        found = HfApi().dataset_info(name, revision=revision)
        files = [each.rfilename for each in found.siblings or ()]
        if PAGE not in files:
            return files, None
        page = hf_hub_download(name, PAGE, repo_type="dataset", revision=revision)
        return files, _configs(Path(page))
    except Exception:  # Network errors come from several underlying libraries.
        with suppress(LocalEntryNotFoundError):
            return _cached_listing(name, revision)
        raise


def _cached_listing(name: str, revision: str | None) -> tuple[list[str], object]:
    from huggingface_hub import snapshot_download

    # No patterns: a partial snapshot is fine.
    found = snapshot_download(
        name, repo_type="dataset", revision=revision, allow_patterns=[], local_files_only=True
    )
    cached = Path(found)
    files = [each.relative_to(cached).as_posix() for each in cached.rglob("*") if each.is_file()]
    return files, _configs(cached / PAGE)


def _configs(page: Path) -> object:
    from huggingface_hub import metadata_load

    try:
        return (metadata_load(page) or {}).get("configs")
    except Exception:  # The dataset card is missing or unreadable.
        return None


def _download(
    kind: Literal["model", "dataset"],
    name: str,
    revision: str | None,
    patterns: Sequence[str],
    cache: Path | None = None,
    *,
    fetch: bool = True,
) -> Path:
    from huggingface_hub import snapshot_download

    if fetch:
        report_progress(f"fetching {name} from the Hugging Face Hub")
    with _hub_errors(kind, name, revision):
        path = snapshot_download(
            name,
            repo_type=kind,
            revision=revision,
            cache_dir=cache,
            allow_patterns=list(patterns),
            local_files_only=not fetch,
        )
    return Path(path)


@contextmanager
def _hub_errors(kind: str, name: str, revision: str | None) -> Iterator[None]:
    """Turn the library's exceptions into one-line errors."""
    from huggingface_hub.errors import (
        GatedRepoError,
        HFValidationError,
        RepositoryNotFoundError,
        RevisionNotFoundError,
    )

    try:
        yield
    except GatedRepoError:
        raise UserError(
            f"{name} is gated; request access on the Hugging Face Hub, then run `hf auth login`"
        ) from None
    except RepositoryNotFoundError, RevisionNotFoundError, HFValidationError:
        at = f" at {revision}" if revision else ""
        raise UserError(f"the Hugging Face Hub has no {kind} {name}{at}; check the name") from None
    except Exception as error:  # As above: not only OSError.
        why = " ".join(str(error).split())[:200]
        raise UnreachableError(f"cannot download {name} from the Hugging Face Hub: {why}") from None


@once
def _notify(line: str) -> None:
    """Show a notice to the operator, in the node's log or on stderr."""
    if structlog.is_configured():
        structlog.get_logger().info("hub.left_out", what=line)
    else:
        print(line, file=sys.stderr)
