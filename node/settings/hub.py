"""Models and data sets from the Hugging Face hub: hub:NAME, or hub:ORG/NAME@REVISION.

They are downloaded once, into the hub library's cache. Only `hub:` makes a command contact another
host; a mistyped path never does. Only safetensors weights and plain data files are read, since
other formats can run code. Without a pattern, the training split of a data set is taken
(hub_splits.py).
"""

import json
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache as once
from pathlib import Path
from typing import Literal

import structlog

from shoal.node.common.errors import UnreachableError, UserError
from shoal.node.common.progress import report_progress
from shoal.node.settings.hub_splits import as_patterns, training_files
from shoal.training.documents import FILES, OPTION_NAMES, FileDocuments
from shoal.training.errors import TrainingError
from shoal.training.lora import INDEX, SHARDS, WHOLE

PREFIX = "hub:"
# Weights, configuration and tokenizer; no pickles and no code. Some models have their weights a
# second time, for other libraries or in other precisions.
MODEL_FILES = (WHOLE, SHARDS, "*.json", "*.txt", "*.model", "*.jinja")
# Describes a data set; never read as text.
PAGE = "README.md"
# No scripts.
DATA_FILES = ("*.txt", "*.jsonl", "*.jsonl.gz", "*.jsonl.zst", "*.parquet")
# Read where a data set has none of these, since others describe it.
TABLE_FILES = ("*.json", "*.csv", "*.tsv")
_NAME = re.compile(r"hub:([\w.-]{1,96}(?:/[\w.-]{1,96})?)(?:@([\w./-]{1,128}))?")
_OPTION = rf"(?:{'|'.join(name for name in OPTION_NAMES if name != FILES)})=[^?&=#]{{1,128}}"
_DATA = re.compile(
    _NAME.pattern + rf"(?:#([^?&=#]{{1,256}}))?(?:\?({_OPTION}(?:&{_OPTION}){{0,8}}))?"
)
# Where the hub library caches a revision of a model.
_SNAPSHOT = re.compile(r"/models--([^/]+)/snapshots/[^/]+$")


def local_model(model: Path | None, *, cache: Path | None = None) -> Path | None:
    """Resolve hub:NAME to a directory; other paths are returned as they are.

    cache: replaces the library's own. Raises UserError if the hub has no such model, and
    UnreachableError if the hub does not answer and the cache does not have it.
    """
    if model is None or not str(model).startswith(PREFIX):
        return model
    found = _NAME.fullmatch(str(model))
    if found is None:
        raise UserError(f"{model}: write hub:NAME or hub:ORG/NAME, optionally with @REVISION")
    kept = None if found[2] else _kept_model(found[1], cache)
    try:
        directory = _download("model", found[1], found[2], MODEL_FILES, cache)
    except UnreachableError:
        if kept is None:
            raise
        directory = kept
    if not _is_whole(directory):
        # The newest revision was fetched in part before the hub stopped to answer.
        directory = kept or directory
    if not any(directory.glob("*.safetensors")):
        raise UserError(f"{model}: no safetensors weights, the only format that Shoal reads")
    return directory


def _kept_model(name: str, cache: Path | None) -> Path | None:
    """Return the newest revision of a model that lies whole in the cache."""
    from huggingface_hub import constants

    snapshots = Path(cache or constants.HF_HUB_CACHE) / f"models--{name.replace('/', '--')}"
    kept = [each for each in snapshots.glob("snapshots/*") if _is_whole(each)]
    return max(kept, key=lambda each: each.stat().st_mtime, default=None)


def _is_whole(model: Path) -> bool:
    """Whether a directory has all weights of a model."""
    try:
        shards = set(json.loads((model / INDEX).read_bytes())["weight_map"].values())
    except (OSError, ValueError, KeyError):
        shards = {WHOLE}
    return all((model / each).is_file() for each in shards)


def base_setting(base: Path | None) -> str | None:
    """The value of train.base for a directory or hub:NAME; raises as `local_model`."""
    found = local_model(base)
    return None if found is None else str(found.resolve())


def model_name(directory: Path) -> str:
    """Return a model's public name: ORG/NAME if it is in the hub's cache, else the directory's."""
    found = _SNAPSHOT.search(directory.as_posix())
    return found[1].replace("--", "/") if found else directory.name


def local_data(data: str, *, fetch: bool = True) -> str:
    """Resolve hub:NAME@REVISION#PATTERN?text=COLUMN to a path; return other sources unchanged.

    fetch: False uses only what is in the cache. Raises as `local_model`.
    """
    if not data.startswith(PREFIX):
        return data
    found = _DATA.fullmatch(data)
    if found is None:
        raise UserError(
            f"{data}: write hub:NAME or hub:ORG/NAME, then @REVISION, #FILES (like "
            "#data/train-*.parquet) and ?text=COLUMN as needed"
        )
    patterns = found[3].split(",") if found[3] else _to_train_on(data, found[1], found[2], fetch)
    if not all(_is_any(each, (*DATA_FILES, *TABLE_FILES)) for each in patterns):
        kinds = ", ".join(kind[1:] for kind in (*DATA_FILES, *TABLE_FILES))
        raise UserError(f"{data}: only files that end with one of {kinds} are read")
    directory = _download("dataset", found[1], found[2], patterns, fetch=fetch)
    # The directory may hold files of other patterns, or of other programs.
    local = f"{directory}?files={','.join(patterns)}" + (f"&{found[4]}" if found[4] else "")
    try:
        FileDocuments.of(local).stamps()
    except TrainingError:
        raise UserError(f"{data}: the data set has no files like {' or '.join(patterns)}") from None
    return local


def _to_train_on(data: str, name: str, revision: str | None, fetch: bool) -> Sequence[str]:
    """Return patterns for the files of the training split; raises as `local_model`."""
    with _explained("dataset", name, revision):
        files, configs = _listing(name, revision, fetch)
    data_files = [each for each in files if _is_any(each, DATA_FILES)]
    files = data_files or [each for each in files if _is_any(each, TABLE_FILES)]
    chosen = training_files(files, configs)
    rest = sorted(set(files) - set(chosen))
    if rest and not chosen:
        raise UserError(f"{data}: it has no training split; name the files to use, like #{rest[0]}")
    if rest and fetch:
        more = f" and {len(rest) - 1} more" if len(rest) > 1 else ""
        _notify(
            f"{data}: skipped {rest[0]}{more}, not in the training split; name files with #FILES"
        )
    return as_patterns(chosen, files) or DATA_FILES


def _is_any(file: str, kinds: Sequence[str]) -> bool:
    return file.endswith(tuple(kind[1:] for kind in kinds))


def _listing(name: str, revision: str | None, fetch: bool) -> tuple[list[str], object]:
    """List a data set's files and the `configs` of its page: from the hub, or from the cache if it
    does not answer."""
    from huggingface_hub import HfApi, hf_hub_download
    from huggingface_hub.errors import LocalEntryNotFoundError

    if not fetch:
        return _kept_listing(name, revision)
    try:
        # With an explicit list of files the library would try a dead connection for 30 s.
        found = HfApi().dataset_info(name, revision=revision)
        files = [each.rfilename for each in found.siblings or ()]
        if PAGE not in files:
            return files, None
        page = hf_hub_download(name, PAGE, repo_type="dataset", revision=revision)
        return files, _configs(Path(page))
    except Exception:  # Network errors come from libraries below the hub's.
        with suppress(LocalEntryNotFoundError):
            return _kept_listing(name, revision)
        raise


def _kept_listing(name: str, revision: str | None) -> tuple[list[str], object]:
    from huggingface_hub import snapshot_download

    # No patterns: a partial snapshot is fine.
    found = snapshot_download(
        name, repo_type="dataset", revision=revision, allow_patterns=[], local_files_only=True
    )
    kept = Path(found)
    files = [each.relative_to(kept).as_posix() for each in kept.rglob("*") if each.is_file()]
    return files, _configs(kept / PAGE)


def _configs(page: Path) -> object:
    from huggingface_hub import metadata_load

    try:
        return (metadata_load(page) or {}).get("configs")
    except Exception:  # No page, or an unreadable one.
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
        report_progress(f"asking the hub for {name}")
    with _explained(kind, name, revision):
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
def _explained(kind: str, name: str, revision: str | None) -> Iterator[None]:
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
            f"{name} is gated: request access on the hub, then run `hf auth login`"
        ) from None
    except (RepositoryNotFoundError, RevisionNotFoundError, HFValidationError):
        at = f" at {revision}" if revision else ""
        raise UserError(f"the hub has no {kind} {name}{at}; check the name there") from None
    except Exception as error:  # As above: not only OSError.
        why = " ".join(str(error).split())[:200]
        raise UnreachableError(f"the hub did not deliver {name}: {why}") from None


@once
def _notify(line: str) -> None:
    """Print a notice for the operator: in a node's log, or below a command."""
    if structlog.is_configured():
        structlog.get_logger().info("hub.left_out", what=line)
    else:
        print(line, file=sys.stderr)
