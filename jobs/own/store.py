"""Adapt a model in this process, and store the result. All calls block."""

import json
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path

from shoal.analysis.result_file import is_result
from shoal.analysis.scoring.own_version import ALONE, FAILED, OwnVersion
from shoal.jobs.own.card import write_card
from shoal.jobs.own.order import Order
from shoal.node.common.atomic_files import locked, settle, sync, write_durably
from shoal.node.storage.own_versions import COMPARISON, VERSIONS, read_comparison
from shoal.training.process import loading


def own_version(order: Order, *, again: bool = False) -> OwnVersion:
    """Return the stored result if it answers the order, and otherwise adapt the model.

    Raises UserError, TrainingError or AnalysisError, and then leaves any earlier result as it is.
    """
    _create(order.entry)
    with locked(order.entry):
        found = read_comparison(order.entry)
        if again or found is None or not _answers(found, order):
            found = _made(order)
    return found


def keep_failure(entry: Path, why: str) -> None:
    """Store why a model could not be adapted, unless there is a result."""
    _create(entry)
    with locked(entry):
        if read_comparison(entry) is None:
            text = f"This site could not adapt the model: {why}; `shoal own` tries again."
            _write(entry, OwnVersion(FAILED, text))


def _create(entry: Path) -> None:
    entry.parent.mkdir(mode=0o700, exist_ok=True)
    entry.mkdir(mode=0o700, exist_ok=True)


def _answers(found: OwnVersion, order: Order) -> bool:
    is_complete = found.state != FAILED and (ALONE in found.models or not order.alone)
    return is_complete and found.dataset == order.dataset


def _made(order: Order) -> OwnVersion:
    draft = order.entry / "draft"
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir()
    try:
        if is_result(order.model):
            from shoal.jobs.own.fits import adapt
        else:
            with loading():
                from shoal.jobs.own.checkpoints import adapt

        found = replace(adapt(order, draft), dataset=order.dataset, cpu_s=time.process_time())
        for model in draft.iterdir():
            write_card(model, found)
        for file in filter(Path.is_file, draft.rglob("*")):
            sync(descriptor := os.open(file, os.O_RDONLY))
            os.close(descriptor)
        # After a crash, there is either no result or a whole one.
        (order.entry / COMPARISON).unlink(missing_ok=True)
        shutil.rmtree(order.entry / VERSIONS, ignore_errors=True)
        settle(draft, order.entry / VERSIONS)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    _write(order.entry, found)
    return found


def _write(entry: Path, found: OwnVersion) -> None:
    write_durably(entry / COMPARISON, json.dumps(found.to_json(), indent=1).encode(), private=True)
