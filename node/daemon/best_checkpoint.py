"""Chooses the best checkpoint by the members' validation losses.

Each member scores checkpoints on the same sample of its own data (evaluation.py), and shares the
losses unless the mesh uses privacy. A model soon overfits a small dataset, so the newest checkpoint
is not always the best.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from math import inf
from pathlib import Path
from statistics import fmean

import structlog

from shoal.node.storage.checkpoint_dirs import best_height, checkpoint_directories, name_best
from shoal.node.telemetry.status_client import StatusReply

log = structlog.get_logger()

# Among the checkpoints whose loss is this close to the lowest, the newest is chosen.
NEAR = 0.01
# The difference between two losses of one member is clipped to this, to limit its influence.
DIFFERENCE_MAX = 1.0
HEIGHTS_MAX = 64
# The database key of the losses.
FOUND = "held-out losses"

# Losses by height, and then by member.
Losses = dict[int, dict[str, float]]


def difference(one: Mapping[str, float], other: Mapping[str, float]) -> float:
    """Return how much worse `one` is than `other`, averaged over the members that scored both."""
    each = (one[member] - other[member] for member in one.keys() & other.keys())
    return fmean([max(-DIFFERENCE_MAX, min(value, DIFFERENCE_MAX)) for value in each] or [0.0])


def best_of(losses: Mapping[int, Mapping[str, float]]) -> int | None:
    """Return the height of the best checkpoint that any member has scored, or None."""
    lowest: int | None = None
    for height in sorted(losses):
        if lowest is None or difference(losses[height], losses[lowest]) <= 0:
            lowest = height
    if lowest is None:
        return None
    near = (h for h in losses if difference(losses[h], losses[lowest]) <= NEAR)
    return max(height for height in near if height >= lowest)


class BestCheckpoint:
    """Maintains the link `best` in a node's directory."""

    def __init__(
        self,
        *,
        me: bytes,
        directory: Path,
        remember: Callable[[str, bytes], Awaitable[None]],
        measures_all: Callable[[], bool],
    ) -> None:
        """`measures_all` returns whether the run's last checkpoint is sure to be evaluated."""
        self._me = me.hex()
        self._directory = directory
        self._remember = remember
        self._measures_all = measures_all
        self._lock = asyncio.Lock()
        self.losses: Losses = {}
        self.height = best_height(directory)

    def restore(self, stored: bytes | None) -> None:
        """Load the losses that were stored before this start."""
        self.losses = {int(height): each for height, each in json.loads(stored or b"{}").items()}

    @property
    def own(self) -> dict[int, float]:
        """This node's own losses by height."""
        return {height: s[self._me] for height, s in self.losses.items() if self._me in s}

    async def found(self, height: int, loss: float) -> None:
        """Record this node's loss for a checkpoint."""
        async with self._lock:
            await self._note({height: {self._me: loss}})

    async def add_reported(self, replies: Mapping[bytes, StatusReply]) -> None:
        """Record the losses in the status of peers."""
        here = await asyncio.to_thread(checkpoint_directories, self._directory)
        news = _merged(
            {each.height: {peer.hex(): each.held_out_loss}}
            for peer, reply in replies.items()
            for each in reply.checkpoints
            if 0 < each.held_out_loss < inf and (each.height in here or each.height in self.losses)
        )
        async with self._lock:
            await self._note(news)

    async def _note(self, news: Losses) -> None:
        before = {height: dict(each) for height, each in self.losses.items()}
        self.losses = _merged((self.losses, news))
        for height in sorted(self.losses)[:-HEIGHTS_MAX]:
            if height != self.height:
                del self.losses[height]
        if self.losses == before:
            return
        await self._remember(FOUND, json.dumps(self.losses).encode())
        await asyncio.to_thread(self._choose)

    def _choose(self) -> None:
        here = checkpoint_directories(self._directory).keys() & self.losses.keys()
        best = best_of({height: self.losses[height] for height in here})
        if not self._measures_all() and best == max(here, default=None):
            # While the loss keeps falling, use the newest checkpoint even if it has no score.
            best = None
        if best == self.height:
            return
        name_best(self._directory, best)
        self.height = best
        if best is not None:
            log.info("checkpoint.best", height=best, held_out_loss=self.own.get(best))


def _merged(parts: Iterable[Losses]) -> Losses:
    merged: Losses = {}
    for part in parts:
        for height, by_member in part.items():
            merged.setdefault(height, {}).update(by_member)
    return merged
