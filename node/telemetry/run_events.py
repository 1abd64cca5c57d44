"""The events of a run as rows: the run store keeps them, trackers show them.

Rows are created where the facts are (daemon/rounds/loop.py, daemon/worker.py, daemon/evaluation.py)
and completed by the recorder. Totals count from the start of the run, so rows can be dropped later.
Times are seconds since 1970 on this machine's clock; losses are nats per token, None if not finite.
"""

import math
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, Protocol

from pydantic import Field, TypeAdapter

# A round has six stages, a cut a few per attempt; further ones are dropped.
STAGES_MAX = 16
METRICS_MAX, METRIC_NAME_MAX = 16, 48
# Covers this century.
Time = Annotated[float, Field(ge=0, le=4e9)]
Seconds = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Loss = Annotated[float, Field(allow_inf_nan=False)] | None


@dataclass(frozen=True, slots=True)
class Stage:
    """One part of a round or a cut: its name, start and duration."""

    name: str
    began_s: Time
    seconds: Seconds


class Stages:
    """The completed stages of a round or cut; a stage that raises is not recorded."""

    def __init__(self) -> None:
        self.done: list[Stage] = []

    def add(self, name: str, seconds: float) -> None:
        """Add a stage that has just ended."""
        if len(self.done) < STAGES_MAX:
            self.done.append(Stage(name, round(time.time() - seconds, 4), round(seconds, 4)))

    @contextmanager
    def __call__(self, name: str) -> Iterator[None]:
        """Measure the enclosed block as one stage."""
        began = time.perf_counter()
        yield
        self.add(name, time.perf_counter() - began)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunBegan:
    """The first row: node, versions, settings, and the previous run."""

    run: str
    previous: str
    time_s: Time
    node: str
    node_id: str
    mesh_id: str
    height: int
    parameters: int
    versions: dict[str, str]
    machine: dict[str, str]
    # By dotted name, like {"train.batch": 8}; contains no secrets, since those are in files.
    settings: dict[str, Any]
    mesh: dict[str, float]
    # What the fields named "tokens" count in this run.
    unit: Literal["tokens", "examples"] = "tokens"
    kind: Literal["run"] = "run"


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundDone:
    """A round: `round` is the number of its delta, whose size is 0 if none was made."""

    time_s: Time
    round: int
    height: int
    loss: Loss
    steps: int
    tokens: int
    tokens_total: int
    seconds: Seconds
    delta_bytes: int
    stages: list[Stage]
    # The total of all members so far; 0 in rows of older versions.
    mesh_tokens: int = 0
    # The privacy budget spent so far; None without differential privacy.
    epsilon: float | None = None
    # A user program's metrics other than the loss.
    metrics: dict[str, float] = field(default_factory=dict)
    # Completed by the recorder: by kind, since the start of the run.
    sent_bytes: dict[str, int] = field(default_factory=dict)
    deltas_made: int = 0
    device: str = ""
    kind: Literal["round"] = "round"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointDone:
    """A certified checkpoint that this node has rebuilt and stored.

    Attributes:
        signers: The first 16 digits of each signer's id.
        tokens: How much all members together have trained on so far.
    """

    time_s: Time
    height: int
    round: int
    root: str
    signers: list[str]
    view: int
    deltas: int
    delta_bytes: int
    tokens: int
    stages: list[Stage]
    kind: Literal["checkpoint"] = "checkpoint"


@dataclass(frozen=True, slots=True, kw_only=True)
class Evaluated:
    """A checkpoint's loss on this node's validation sample."""

    time_s: Time
    height: int
    held_out_loss: Loss
    # A task's or user program's metrics other than the loss.
    metrics: dict[str, float] = field(default_factory=dict)
    kind: Literal["evaluation"] = "evaluation"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunEnded:
    """The last row; missing if the run was killed."""

    time_s: Time
    how: str
    kind: Literal["end"] = "end"


Row = RunBegan | RoundDone | CheckpointDone | Evaluated | RunEnded
_ROW: TypeAdapter[Row] = TypeAdapter(Annotated[Row, Field(discriminator="kind")])


def loss_or_none(value: float) -> float | None:
    """The loss, or None if JSON cannot represent it."""
    return round(value, 6) if math.isfinite(value) else None


def other_metrics(values: Mapping[str, float]) -> dict[str, float]:
    """Return the first metrics other than the loss, under names that every tracker accepts."""
    kept = [(name, value) for name, value in values.items() if name != "loss"][:METRICS_MAX]
    return {re.sub(r"[^\w/-]", "_", name[:METRIC_NAME_MAX]): value for name, value in kept}


class Tracker(Protocol):
    """Receives the rows of a run: RunBegan first, then the others in order, RunEnded last."""

    def write(self, row: Row) -> None:
        """Process a row. May block and may raise: it is called in its own thread."""


class Rows:
    """Passes each row to all subscribers."""

    def __init__(self) -> None:
        self.readers: list[Callable[[Row], None]] = []

    def tell(self, row: Row) -> None:
        """Pass a row on."""
        for reader in self.readers:
            reader(row)


def row_to_line(row: Row) -> bytes:
    """Encode a row as one line of JSON."""
    return _ROW.dump_json(row) + b"\n"


def row_from_line(line: bytes) -> Row:
    """Parse a row; raises ValueError for anything else."""
    return _ROW.validate_json(line)
