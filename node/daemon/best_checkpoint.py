"""Chooses the best checkpoint by the members' validation losses.

Each member scores checkpoints on the same sample of its own data (evaluation.py), and shares the
losses; with secure aggregation only their sums, at the end of the run (secure_validation.py).
A model soon overfits a small dataset, so the newest checkpoint is not always the best. But a small
sample is noisy, so an earlier one must be significantly better.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from math import inf, sqrt
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import structlog

from shoal.aggregation.weighting.basis import Weight, comparable
from shoal.aggregation.weighting.weights import MemberShare, objective_weights
from shoal.node.daemon.member_scores import VALUE_MAX
from shoal.node.storage.checkpoint_dirs import best_height, name_best
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from shoal.node.storage.database import Database
from shoal.node.telemetry.learning_state import collapsed
from shoal.node.telemetry.status_client import StatusReply
from shoal.training.scores import Score

log = structlog.get_logger()

# Losses this close count as equal, however large the samples are.
NEAR = 0.01
# So do losses within two standard errors. Members report only means, so this assumes that the loss
# of one token or example differs between two checkpoints with this standard deviation.
STANDARD_ERRORS, DEVIATION = 2, 1.0
# The difference between two losses of one member is clipped to this, to limit its influence.
# That needs a known scale, which the loss of a user program lacks.
DIFFERENCE_MAX = 1.0
# With fewer validation tokens or examples, the newest checkpoint is used. Such a sample may be just
# two conversations, whose loss says little about the others.
SAMPLE_MIN = 100
HEIGHTS_MAX = 64
# The database keys of the losses, of the sizes of the members' samples, and of their weights.
FOUND, SIZES, WEIGHTS = "held-out losses", "held-out sizes", "held-out weights"

# Losses by height, and then by member.
Losses = dict[int, dict[str, float]]


class Pooling(NamedTuple):
    """How the members' losses are combined. `limit` is DIFFERENCE_MAX, or infinite."""

    weights: Mapping[str, Weight] = {}
    limit: float = DIFFERENCE_MAX

    def mean(self, values: Mapping[str, float]) -> float:
        """Return the mean over members, weighted by the sizes of their data if those are known."""
        members = sorted(values)
        sizes: list[float] = [*comparable([self.weights.get(it, Weight(0)) for it in members])]
        if sizes and self.limit < inf:
            # A claim of much data must not undo the limit.
            shares = (MemberShare(it.encode(), self.weights[it].size, 1000) for it in members)
            sizes = [weight for _, weight in objective_weights([*shares], {})]
        return fmean([values[each] for each in members] or [0.0], sizes or None)

    def difference(self, one: Mapping[str, float], other: Mapping[str, float]) -> float:
        """Return how much worse `one` is than `other`, averaged over the members in both."""
        each = {member: one[member] - other[member] for member in one.keys() & other.keys()}
        return self.mean({who: max(-self.limit, min(it, self.limit)) for who, it in each.items()})


def tolerance(sizes: Collection[int]) -> float:
    """Return the largest `difference` that may be chance, given each member's sample size."""
    if 0 < sum(sizes) < SAMPLE_MIN:
        return inf
    # Weighted by size, so that one member with a tiny sample cannot switch the selection off.
    return max(NEAR, STANDARD_ERRORS * DEVIATION / sqrt(sum(sizes) or inf))


def _completed(losses: Losses) -> Losses:
    """Sort by height, and fill each gap with the member's previous loss, or else with its first.

    Otherwise the members that skipped a checkpoint, or joined after it, would have no say about it.
    """
    known: dict[str, float] = {}
    for height in sorted(losses):
        known = losses[height] | known
    return {height: (known := known | losses[height]) for height in sorted(losses)}


def best_of(
    losses: Losses, candidates: Collection[int], near: float = NEAR, pooling: Pooling | None = None
) -> int | None:
    """Return the newest candidate within `near` of the lowest loss, or else the nearest one.

    The order of two candidates does not depend on the others, so members that have different
    checkpoints on disk still agree.
    """
    losses, difference = _completed(losses), (pooling or Pooling()).difference
    lowest = min(losses, default=0)
    for height, each in losses.items():
        if difference(each, losses[lowest]) <= 0:
            lowest = height

    def gap(height: int) -> float:
        return max(near, difference(losses[height], losses[lowest]))

    return min(losses.keys() & candidates, key=lambda height: (gap(height), -height), default=None)


def best_of_totals(totals: Mapping[int, Score], last: int, *, by_programs: bool) -> int:
    """Return the best checkpoint of a run, given the scores of all members together."""
    if last not in totals:
        return last
    losses = {height: each["loss"] for height, each in totals.items() if height}
    # A program's loss has no known scale.
    candidates = losses.keys() - (() if by_programs else collapsed(losses))
    pooled = {height: {"all": loss} for height, loss in losses.items()}
    return best_of(pooled, candidates, tolerance([totals[last].count]), Pooling({}, inf)) or last


class BestCheckpoint:
    """Maintains the link `best` in a node's directory."""

    def __init__(
        self,
        *,
        me: bytes,
        directory: Path,
        remember: Callable[[str, bytes], Awaitable[None]],
        measures_all: Callable[[], bool],
        changed_after: Callable[[], int] = int,
        takes_newest: Callable[[], bool] = bool,
        is_relearning: Callable[[], bool] = bool,
        restored_at: Callable[[], int] = int,
        ignored: Callable[[], Collection[bytes]] = tuple,
        collapsed: Callable[[], Collection[int]] = tuple,
        by_programs: bool = False,
    ) -> None:
        """Create it.

        Args:
            measures_all: Returns whether the run's last checkpoint is sure to be evaluated.
            changed_after: Returns the last checkpoint before a member's data changed, or 0.
            takes_newest: Returns whether to use the newest checkpoint, whatever its loss.
            is_relearning: Returns whether the weights have shrunk and may not have recovered yet.
            restored_at: Returns the height of the newest restore, which ends all earlier ones.
            ignored: Returns the members whose losses do not count.
            collapsed: Returns the checkpoints that are much worse than an earlier one.
            by_programs: Whether the losses are those of user programs.
        """
        self._me = me.hex()
        self._directory = directory
        self._remember = remember
        self._measures_all, self._changed_after = measures_all, changed_after
        self._takes_newest, self._is_relearning = takes_newest, is_relearning
        self._restored_at, self._ignored, self._collapsed = restored_at, ignored, collapsed
        self._lock = asyncio.Lock()
        self.losses: Losses = {}
        self._sizes: dict[str, int] = {}
        self._pooling = Pooling({}, inf if by_programs else DIFFERENCE_MAX)
        self.height = best_height(directory)
        self._before_shrinking = self.height
        # The evaluated checkpoints on this node's disk, and on those of its peers.
        self.stored = frozenset[int]()
        self._elsewhere: dict[bytes, set[int]] = {}
        # With secure aggregation, at the end of a run: all members' choice, and their mean losses.
        self._agreed: int | None = None
        self.summed: dict[int, float] = {}

    async def restore(self, database: Database) -> None:
        """Load what was stored before this start."""
        losses = json.loads(await database.get_meta(FOUND) or b"{}").items()
        self.losses = {int(height): each for height, each in losses}
        self._sizes = json.loads(await database.get_meta(SIZES) or b"{}")
        weights = json.loads(await database.get_meta(WEIGHTS) or b"{}").items()
        self._pooling = self._pooling._replace(weights={who: Weight(*it) for who, it in weights})
        self.stored = await asyncio.to_thread(self._on_disk)

    @property
    def own(self) -> dict[int, float]:
        """This node's own losses by height."""
        return {height: s[self._me] for height, s in self.losses.items() if self._me in s}

    @property
    def own_weight(self) -> Weight:
        """The last weight of this node that had any data."""
        return self._pooling.weights.get(self._me, Weight(0))

    def pooled(self, members: Collection[bytes]) -> dict[int, float]:
        """Return the mean loss at each height that all of `members` who evaluate have scored."""
        if self.summed:
            return self.summed
        scoring = {each.hex() for each in members} & set[str]().union(*self.losses.values())
        return {
            height: self._pooling.mean({member: each[member] for member in scoring})
            for height, each in self.losses.items()
            if len(scoring) > 1 and scoring <= each.keys()
        }

    def better_elsewhere(self, peers: Iterable[bytes]) -> tuple[int, list[bytes]] | None:
        """Return the best checkpoint and the `peers` that have it, if this node does not.

        A node may have deleted it before the other members' losses arrived, or have joined later.
        """
        held = {peer: self._elsewhere.get(peer, set()) for peer in peers}
        best = self._best_of(self.stored.union(*held.values()))
        if best is None or best in self.stored:
            return None
        return best, [peer for peer, heights in held.items() if best in heights]

    async def found(
        self, height: int, loss: float, size: int = 0, weight: Weight | None = None
    ) -> None:
        """Record this node's loss for a checkpoint, on `size` tokens or examples if known."""
        await self._note(
            {height: {self._me: loss}}, {self._me: size}, {self._me: weight} if weight else {}
        )

    async def add_reported(self, replies: Mapping[bytes, StatusReply], newest: int) -> None:
        """Record the scores in the status of peers, up to this node's newest checkpoint."""
        news = _merged(
            {height: {peer.hex(): loss}}
            for peer, reply in replies.items()
            for height, loss in _reported(reply).items()
            if 0 < abs(loss) <= VALUE_MAX and height <= newest
        )
        sizes: dict[str, int] = {}
        weights: dict[str, Weight] = {}
        for peer, reply in replies.items():
            self._elsewhere[peer] = {each.height for each in reply.checkpoints if each.stored}
            sizes |= {peer.hex(): each.count for each in reply.scores if not each.full}
            weights |= {peer.hex(): Weight(each.data_size, each.basis) for each in reply.scores}
        await self._note(news, sizes, weights)

    async def agree(self, height: int | None, summed: dict[int, float]) -> None:
        """Use the checkpoint that all members of a secure run choose, or None while it goes on."""
        if (height, summed) != (self._agreed, self.summed):
            async with self._lock:
                self._agreed = height
                await asyncio.to_thread(self._choose, bool(summed))
                # Only now may the other checkpoints be deleted.
                self.summed = summed

    async def choose(self) -> None:
        """Point the link at the best checkpoint on disk."""
        async with self._lock:
            await asyncio.to_thread(self._choose)

    async def _note(self, news: Losses, sizes: dict[str, int], weights: dict[str, Weight]) -> None:
        async with self._lock:
            if (weights := {**self._pooling.weights, **weights}) != self._pooling.weights:
                self._pooling = self._pooling._replace(weights=weights)
                await self._remember(WEIGHTS, json.dumps(weights).encode())
            if (sizes := self._sizes | sizes) != self._sizes:
                self._sizes = sizes
                await self._remember(SIZES, json.dumps(sizes).encode())
            losses = _merged((self.losses, news))
            kept = {*sorted(losses)[-HEIGHTS_MAX:], self.height, 0}
            losses = {height: each for height, each in losses.items() if height in kept}
            if losses != self.losses:
                self.losses = losses
                await self._remember(FOUND, json.dumps(losses).encode())
            if losses:
                await asyncio.to_thread(self._choose)

    def _on_disk(self) -> frozenset[int]:
        return frozenset(checkpoint_directories(self._directory).keys() & self.losses.keys())

    def _best_of(self, candidates: Collection[int]) -> int | None:
        # Height 0 is the initial model, which is no checkpoint.
        first, unsound = max(1, self._restored_at()), self._collapsed()
        ignored = {each.hex() for each in self._ignored()}
        losses = {
            height: {member: loss for member, loss in each.items() if member not in ignored}
            for height, each in self.losses.items()
            if height >= first
        }
        candidates = [each for each in candidates if each >= first and each not in unsound]
        # Earlier losses were measured on other validation data.
        recent = {height: each for height, each in losses.items() if height > self._changed_after()}
        losses = recent if recent.keys() & candidates else losses
        near = inf if self._takes_newest() else tolerance(self._sizes.values())
        # If the losses cannot decide, the newest checkpoint is used, unless it has just shrunk.
        if near == inf and self._before_shrinking in candidates and self._is_relearning():
            return self._before_shrinking
        return best_of(losses, candidates, near, self._pooling)

    def _choose(self, is_summed: bool = False) -> None:
        self.stored = self._on_disk()
        best = self._best_of(self.stored)
        if not self._is_relearning():
            self._before_shrinking = best
        if not self._measures_all() and best == max(self.stored, default=None):
            # While the loss keeps falling, use the newest checkpoint even if it has no score.
            best = None
        # Without the members' losses, a node's own are the only sign of a corrupted sum.
        is_sound = is_summed or self.summed or self._agreed not in self._collapsed()
        if is_sound and self._agreed in checkpoint_directories(self._directory):
            best = self._agreed
        if best == self.height:
            return
        name_best(self._directory, best)
        self.height = best
        if best is not None:
            log.info("checkpoint.best", height=best, held_out_loss=self.own.get(best))


def _reported(reply: StatusReply) -> dict[int, float]:
    losses = {each.height: each.held_out_loss for each in reply.checkpoints}
    return losses | {0: reply.run.loss_before}


def _merged(parts: Iterable[Losses]) -> Losses:
    merged: Losses = {}
    for part in parts:
        for height, by_member in part.items():
            merged.setdefault(height, {}).update(by_member)
    return merged
