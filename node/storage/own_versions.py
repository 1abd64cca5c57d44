"""A site's own versions of models, in DIR/own/ROOT, where ROOT is that of the shared model.

    comparison.json   how the model was adapted, and its figures (analysis/scoring/own_version.py)
    models/own/       the own version, unless that is the shared model
    models/alone/     the model that the site has trained alone, if any
    node.toml         the site's settings that these models need, such as their base model

DIR is a node's or a follower's directory. Nothing in it is served to another site.
"""

import json
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from shoal.analysis.errors import AnalysisError
from shoal.analysis.result_file import RESULT_FILE, is_result
from shoal.analysis.scoring.own_version import ALONE, FAILED, OwnVersion
from shoal.node.common.errors import UserError
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint, is_checkpoint, node_of_checkpoint
from shoal.node.storage.enclosing_node import JOBS, enclosing_node
from shoal.node.storage.history import history_of
from shoal.node.storage.own_marker import is_own_version
from shoal.node.storage.releases import MODELS, discard_withdrawn, is_release
from shoal.node.verify.agreement import result_digest
from shoal.node.verify.release import Step

FOLDER, COMPARISON, VERSIONS = "own", "comparison.json", "models"
ROOT_CHARACTERS = 16


def entry_at(home: Path, root: str) -> Path:
    """Return the directory for the own version of the model with this root."""
    return home / FOLDER / bytes.fromhex(root).hex()[:ROOT_CHARACTERS]


def shared_model(path: Path) -> Path:
    """Return the checkpoint or the fit's directory that a path means; raises UserError."""
    if is_result(path):
        return path.parent if path.is_file() else path
    return chosen_checkpoint(path)


def home_of(model: Path) -> Path:
    """Return the node or the follower that has a shared model; raises UserError."""
    if is_own_version(model):
        raise UserError(f"{model} is an own version already; name the job or the release instead")
    releases = (each for each in model.absolute().parents[:3] if is_release(each))
    home = enclosing_node(model, JOBS, MODELS) or next(releases, None) or node_of_checkpoint(model)
    if home is None or not (is_result(model) or is_checkpoint(model)):
        raise UserError(
            f"{model} is not a model of a node or a follower, so it has no own version; pass the "
            "node directory, with --job or --release"
        )
    return home


def entry_of(model: Path) -> Path:
    """Return the directory for the own version of a shared model; raises UserError."""
    home = home_of(model)
    root = result_digest(model, RESULT_FILE) if is_result(model) else history_of(model)[0].root
    return entry_at(home, root)


def read_comparison(entry: Path) -> OwnVersion | None:
    """Return what a site has found, once it has tried to adapt the model."""
    with suppress(OSError, ValueError, AnalysisError):
        return OwnVersion.from_json(json.loads((entry / COMPARISON).read_bytes()))
    return None


def version_of(path: Path, which: str) -> tuple[Path, str]:
    """Return the model "own" or "alone", and why that is the shared one or ""; raises UserError."""
    entry = entry_of(shared := shared_model(path))
    found, model = read_comparison(entry), entry / VERSIONS / which
    if found and model.is_dir():
        return model, ""
    if which == ALONE:
        raise UserError("this site has not trained this model alone; `shoal own --alone` does that")
    if found is None:
        raise UserError("this site has no own version of this model yet; `shoal own` makes one")
    if found.state == FAILED:
        raise UserError(found.text)
    return shared, found.text


def chosen_version(path: Path, which: str) -> tuple[Path, str]:
    """Like `version_of`, where "" means the path itself.

    The directory of an evaluation with `--alone` means the model that it has trained.
    """
    if (path / RESULT_FILE).is_file() and (path / FOLDER / VERSIONS / ALONE).is_dir():
        if (model := (path / FOLDER / VERSIONS / (which or ALONE)).resolve()).is_dir():
            return model, ""
        raise UserError("that comparison has kept the shared model; name the job that trained it")
    return version_of(path, which) if which else (path, "")


def keep_only(home: Path, entries: Collection[Path]) -> None:
    """Delete the own versions of all other models, since each contains its shared one."""
    for entry in (home / FOLDER).glob("*"):
        if entry.name not in {each.name for each in entries}:
            _delete(entry)


def delete_withdrawn(home: Path, release: Path, steps: Collection[Step]) -> None:
    """Delete the withdrawn versions in a release's directory, and the own versions of them."""
    discard_withdrawn(release, steps)
    for step in steps:
        if step.withdrawals:
            _delete(entry_at(home, step.model["root"]))


def _delete(entry: Path) -> None:
    (entry / COMPARISON).unlink(missing_ok=True)
    shutil.rmtree(entry, ignore_errors=True)
