"""Passes the rows of a run to the run store and the trackers without waiting for them.

Each has its own thread and a bounded queue: one that hangs loses its own rows, one that raises
causes a line in the log, and training and the event loop are never affected.
"""

import asyncio
import os
import platform
import queue
import threading
import time
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, replace
from importlib.metadata import PackageNotFoundError, version

import psutil
import structlog

from shoal import __version__
from shoal.node.common.errors import UserError, one_line
from shoal.node.daemon.node_state import NodeState
from shoal.node.settings.presets import flatten
from shoal.node.telemetry.run_events import (
    Evaluated,
    RoundDone,
    Row,
    RunBegan,
    RunEnded,
    Tracker,
)
from shoal.node.telemetry.run_store import RunStore, runs_of
from shoal.training.privacy.settings import RANGES

log = structlog.get_logger()

# Hours of rows for a slow tracker; a few hundred kilobytes for one that hangs.
ROWS_WAITING_MAX = 1024
# Seconds that the node waits at its end for all trackers together.
CLOSE_S = 5.0
HOW_MAX = 300
LIBRARIES = ("torch", "transformers", "tokenizers", "numpy")


class Lane:
    """One tracker with its thread and queue."""

    def __init__(self, name: str, tracker: Tracker) -> None:
        self.name = name
        self._tracker = tracker
        self._rows: queue.Queue[Row] = queue.Queue(ROWS_WAITING_MAX)
        self._behind = False
        self._failing = False
        # A daemon thread, so that a tracker that hangs does not keep the process alive.
        self.thread = threading.Thread(target=self._work, name=f"tracker-{name}", daemon=True)
        self.thread.start()

    @property
    def full(self) -> bool:
        """Whether the queue is full."""
        return self._rows.full()

    def put(self, row: Row) -> None:
        """Queue a row, or drop it if the queue is full."""
        try:
            self._rows.put_nowait(row)
        except queue.Full:
            if not self._behind:
                log.warning("tracking.behind", tracker=self.name, why="rows are dropped")
            self._behind = True

    def end(self, row: RunEnded, until: float) -> None:
        """Queue the last row, waiting for space if necessary. Blocks."""
        with suppress(queue.Full):
            self._rows.put(row, timeout=max(0.0, until - time.monotonic()))

    def join(self, until: float) -> bool:
        """Wait until the last row is processed; returns whether that happened in time. Blocks."""
        self.thread.join(max(0.0, until - time.monotonic()))
        return not self.thread.is_alive()

    def _work(self) -> None:
        row: Row | None = None
        while not isinstance(row, RunEnded):
            row = self._rows.get()
            try:
                self._tracker.write(row)
            except Exception as error:  # any error of a library; the node continues
                if not self._failing:
                    why = one_line(f"{type(error).__name__}: {error}")[:HOW_MAX]
                    log.warning("tracking.failed", tracker=self.name, row=row.kind, why=why)
                self._failing = True
            else:
                if self._failing:
                    log.info("tracking.works-again", tracker=self.name)
                self._failing = False


class Recorder:
    """Completes the node's rows and passes them on."""

    def __init__(
        self,
        state: NodeState,
        trackers: Mapping[str, Tracker],
        remote: Collection[str] = (),
    ) -> None:
        """`remote` names the trackers that must not receive losses on private data."""
        self._state = state
        self._deltas_made = 0
        self._lanes = [Lane(name, tracker) for name, tracker in trackers.items()]
        self._remote = remote

    def tell(self, row: Row) -> None:
        """Pass a row on; returns at once, on the event loop."""
        if isinstance(row, RoundDone):
            self._deltas_made += row.delta_bytes > 0
            row = replace(
                row,
                sent_bytes=dict(self._state.meters.sent_bytes),
                deltas_made=self._deltas_made,
                device=self._state.device,
            )
        for lane in self._lanes:
            if lane.name not in self._remote:
                lane.put(row)
            elif not isinstance(row, Evaluated):
                lane.put(replace(row, loss=None) if isinstance(row, RoundDone) else row)

    def end(self, how: str) -> None:
        """Record how the run ended; drops trackers that do not finish. Blocks for up to CLOSE_S."""
        row = RunEnded(time_s=time.time(), how=one_line(how)[:HOW_MAX])
        until = time.monotonic() + CLOSE_S
        # Full queues come last, so that the others finish meanwhile.
        for lane in sorted(self._lanes, key=lambda lane: lane.full):
            lane.end(row, until)
        for lane in self._lanes:
            if not lane.join(until):
                log.warning("tracking.given-up", tracker=lane.name, why="it did not finish in time")


@asynccontextmanager
async def recorded_run(
    state: NodeState, boot: int, trackers: Mapping[str, Tracker]
) -> AsyncIterator[Recorder]:
    """Record a run; its last row has the reason for the end: "stopped", or the error."""
    run = f"{boot:06}"
    began = run_began(state, run)
    store = RunStore(state.settings.node.directory, run)
    recorder = Recorder(state, {"run store": store, **trackers}, _remote(state))
    recorder.tell(began)
    how = "stopped"
    try:
        yield recorder
    except BaseException as error:
        named = "" if isinstance(error, UserError) else f"{type(error).__name__}: "
        how = f"failed: {named}{error}"
        raise
    finally:
        await asyncio.to_thread(recorder.end, how)


def _remote(state: NodeState) -> set[str]:
    """Return the trackers that send rows to other machines, if the mesh uses privacy."""
    if state.genesis.privacy is None:
        return set()
    return {"otel", "wandb"} if state.settings.tracking.wandb_online else {"otel"}


def run_began(state: NodeState, run: str) -> RunBegan:
    """The first row of a run: settings, versions and environment."""
    settings, mesh = state.settings, asdict(state.mesh.now())
    if (privacy := state.genesis.budget) is not None:
        mesh |= {f"privacy.{name}": getattr(privacy, name) for name in RANGES}
    before = [path.stem for path in runs_of(settings.node.directory) if path.stem < run]
    return RunBegan(
        run=run,
        previous=before[-1] if before else "",
        time_s=time.time(),
        node=settings.node.name,
        node_id=state.node_id.hex(),
        mesh_id=state.genesis.mesh_id.hex(),
        height=state.model.height,
        parameters=state.model.schema.weights.layout.total,
        unit=state.unit,
        versions={
            "shoal": __version__,
            "python": platform.python_version(),
            **{name: _version(name) for name in LIBRARIES},
        },
        machine={
            "platform": platform.platform(),
            "cores": str(os.cpu_count()),
            "memory_gib": f"{psutil.virtual_memory().total / 2**30:.1f}",
        },
        settings=flatten(settings.model_dump(mode="json")),
        mesh={name: float(value) for name, value in mesh.items()},
    )


def _version(name: str) -> str:
    try:
        return version(name)
    except PackageNotFoundError:
        return "unknown"
