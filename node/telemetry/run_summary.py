"""Find runs, summarise and compare them. Pure, apart from reading the files."""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any

from shoal.node.common.errors import UserError
from shoal.node.telemetry.run_context import context_of
from shoal.node.telemetry.run_store import FOLDER, Run, read_run, runs_of
from shoal.node.telemetry.validation_text import describe_metrics

BLOCKS = " ▁▂▃▄▅▆▇█"
# A single round's loss is noisy, so the current loss is the mean of the last few.
LAST_ROUNDS = 5
# Paths and addresses differ in every run, so comparisons ignore them.
PLACES = ("node.", "log.", "tracking.")


def runs_under(directories: Sequence[Path]) -> list[Run]:
    """The runs of nodes' directories, or of all nodes in a parent directory; raises UserError."""
    found: list[Run] = []
    for directory in directories:
        if not directory.is_dir():
            raise UserError(
                f"{directory} is not a directory; pass a node directory such as runs/mesh/node0"
            )
        inside = sorted(each.parent for each in directory.glob(f"*/{FOLDER}"))
        paths = runs_of(directory) or [path for node in inside for path in runs_of(node)]
        if not paths:
            raise UserError(f"{directory} has no runs yet; `shoal run {directory}` starts one")
        for path in paths:
            # Skip runs that were killed before their first row.
            with suppress(UserError):
                found.append(read_run(path))
    return found


def find_run(reference: str) -> Run:
    """Open a run by file, DIR:NUMBER, or DIR for the newest; raises UserError."""
    path = Path(reference)
    if path.is_file():
        return read_run(path)
    directory, number = (path, "") if path.is_dir() else _split(reference)
    runs = runs_of(directory)
    if number:
        runs = [each for each in runs if each.stem.lstrip("0") == number.lstrip("0")]
    if not runs:
        raise UserError(
            f"there is no run {reference}; pass a node directory, DIR:NUMBER "
            f"or a file in DIR/{FOLDER}. `shoal runs list DIR` lists the runs"
        )
    return read_run(runs[-1])


def _split(reference: str) -> tuple[Path, str]:
    directory, _, number = reference.rpartition(":")
    plain = number.isascii() and number.isdigit() and len(number) < 16
    return (Path(directory), number) if directory and plain else (Path(reference), "")


def reference_of(run: Run) -> str:
    """The reference that `find_run` accepts for this run."""
    return (
        f"{run.path.parent.parent}:{int(run.path.stem)}"
        if run.path.stem.isdigit()
        else str(run.path)
    )


def losses(run: Run) -> list[float]:
    """The training losses of all rounds that have one."""
    return [row.loss for row in run.rounds if row.loss is not None]


def loss_at(run: Run, tokens: int) -> float | None:
    """The mean loss of the last rounds up to this number of tokens."""
    known = [row.loss for row in run.rounds if row.tokens_total <= tokens and row.loss is not None]
    return fmean(known[-LAST_ROUNDS:]) if known else None


def summary(run: Run) -> dict[str, Any]:
    """One run as a flat record, for JSON, a CSV line or a column of a table."""
    began, last = run.began, run.rounds[-1] if run.rounds else None
    sent = sum(last.sent_bytes.values()) if last else 0
    tokens = last.tokens_total if last else 0
    held_out = {height: loss for height, loss in run.held_out.items() if loss is not None}
    context = context_of(run)
    end_s = time.time() if run.running else run.last_s
    return {
        "run": reference_of(run),
        "node": began.node,
        "previous": began.previous,
        "began": time.strftime("%Y-%m-%dT%H:%M:%S%z", time.localtime(began.time_s)),
        "seconds": round(max(0.0, end_s - began.time_s), 1),
        "ended": "finished"
        if context.is_finished and run.how == "stopped"
        else run.how or "running",
        "shoal": began.versions.get("shoal", ""),
        "device": last.device if last else "",
        "parameters": began.parameters,
        "round": last.round if last else 0,
        "deltas_made": last.deltas_made if last else 0,
        "epsilon": last.epsilon if last else None,
        "tokens": tokens,
        "loss_first": losses(run)[0] if losses(run) else None,
        "loss": loss_at(run, tokens),
        "height": run.checkpoints[-1].height if run.checkpoints else began.height,
        "held_out_loss": held_out[max(held_out)] if held_out else None,
        "held_out_metrics": describe_metrics(
            {n: it for n, it in run.metrics.items() if "/" not in n}
        ),
        "result": context.result,
        "step_seconds": round(median(r.seconds / max(1, r.steps) for r in run.rounds), 4)
        if run.rounds
        else None,
        "sent_bytes": sent,
        "sent_bytes_per_token": round(sent / tokens, 2) if tokens else None,
    }


def configuration(run: Run) -> dict[str, Any]:
    """All settings and versions of a run, by dotted name."""
    began, context = run.began, context_of(run)
    return {
        **began.settings,
        **context.settings,
        **{f"mesh.{name}": value for name, value in context.mesh.items()},
        **{f"versions.{name}": value for name, value in began.versions.items()},
        **{f"machine.{name}": value for name, value in began.machine.items()},
    }


def differences(runs: Sequence[Run]) -> dict[str, list[Any]]:
    """Settings that differ between the runs: by name, one value per run."""
    return differing([configuration(run) for run in runs])


def differing(configurations: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    """Like `differences`, for the runs' configurations."""
    names = sorted(
        {name for each in configurations for name in each if not name.startswith(PLACES)}
    )
    columns = {name: [each.get(name) for each in configurations] for name in names}
    return {name: values for name, values in columns.items() if any(v != values[0] for v in values)}


def comparison(runs: Sequence[Run]) -> list[dict[str, Any]]:
    """The summaries, with losses at the tokens and height that all runs have reached."""
    tokens = min((run.rounds[-1].tokens_total if run.rounds else 0) for run in runs)
    common = set[int].intersection(*(set(run.held_out) for run in runs))
    height = max(common, default=0)
    return [
        {
            **summary(run),
            "common_tokens": tokens,
            "loss_at_common_tokens": loss_at(run, tokens),
            "common_height": height,
            "held_out_at_common_height": run.held_out.get(height),
        }
        for run in runs
    ]


def chart(
    values: Sequence[float], *, width: int, height: int, span: tuple[float, float] | None = None
) -> list[str]:
    """Draw numbers as rows of block characters, highest first; each column is a mean.

    span: the values of the lowest and the highest row; by default the minimum and maximum.
    """
    if not values:
        return []
    columns = min(width, len(values))
    edges = [round(index * len(values) / columns) for index in range(columns + 1)]
    means = [fmean(values[left:right]) for left, right in pairwise(edges)]
    low, high = span or (min(means), max(means))
    # The lowest value is one eighth high, so that it is visible.
    steps = 8 * height - 1
    scaled = [1 + round(steps * (mean - low) / ((high - low) or 1.0)) for mean in means]
    return [
        "".join(BLOCKS[min(8, max(0, level - 8 * row))] for level in scaled)
        for row in reversed(range(height))
    ]


def loss_table(run: str | Path) -> list[dict[str, Any]]:
    """Return the losses of a run with one row for each round, suitable for `pandas.DataFrame`.

    `held_out_loss` is the validation loss of the checkpoint that the round started from, or None if
    that checkpoint has not been evaluated.

    Args:
        run: A node directory (for its newest run), DIR:NUMBER, or a file in DIR/runs.
    """
    found = find_run(str(run))
    return [
        {
            "round": row.round,
            "tokens": row.tokens_total,
            "loss": row.loss,
            "height": row.height,
            "held_out_loss": found.held_out.get(row.height),
        }
        for row in found.rounds
    ]


def round_records(run: Run) -> list[Mapping[str, Any]]:
    """Each round as a flat record, for CSV."""
    kinds = sorted({kind for row in run.rounds for kind in row.sent_bytes})
    stages = list(dict.fromkeys(stage.name for row in run.rounds for stage in row.stages))
    plain = ("time_s", "round", "height", "loss", "steps", "tokens", "tokens_total", "seconds")
    return [
        {
            **{name: getattr(row, name) for name in (*plain, "delta_bytes", "deltas_made")},
            **{f"sent_{kind}_bytes": row.sent_bytes.get(kind, 0) for kind in kinds},
            **{
                f"{name}_seconds": round(sum(s.seconds for s in row.stages if s.name == name), 4)
                for name in stages
            },
        }
        for row in run.rounds
    ]
