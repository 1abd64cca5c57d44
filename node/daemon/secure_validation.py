"""Ends a run with secure aggregation: all members get the same metrics and best checkpoint.

Both follow from one sum of the members' scores (score_sum.py), and never from a node's own. Without
that sum, the last checkpoint is the best. This works beside the node's own evaluation, so that a
slow node, or one without validation data, gets the result while the others still run.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Protocol

from shoal.aggregation.weighting.basis import Weight
from shoal.node.common.signals import Watch
from shoal.node.daemon.best_checkpoint import best_of_totals
from shoal.node.daemon.member_scores import MemberScores, ScoreKey, bounded
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.score_sum import PATIENCE_S, Candidate, ScoreSum
from shoal.node.identity.identity import Identity
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from shoal.node.telemetry.status_client import StatusReply
from shoal.node.telemetry.validation_text import COLLECTED, COLLECTING, EXCHANGED, SCORING
from shoal.training.privacy.settings import coarse
from shoal.training.scores import Score

TICK_S, IDLE_S = 0.5, 10.0
# The sum is overdue this long after any member's last step. A running node keeps trying.
SUM_FOR_S = PATIENCE_S + 10.0
# While the sum lacks a member that is still scoring, the others wait for up to this long.
SLOW_FOR_S = 600.0


class OwnValidation(Protocol):
    """The part of mesh_validation.py that this needs."""

    scores: MemberScores

    def has_last(self) -> bool:
        """Whether the run has ended, and its last checkpoint is on disk."""

    def is_scored(self) -> bool:
        """Whether this node has all the full scores that it will have."""

    def summarise(self) -> None:
        """Update the status."""

    async def replies(self, peers: list[bytes]) -> dict[bytes, StatusReply]:
        """Ask peers for their status."""

    async def fetch(self, height: int, holders: list[bytes]) -> bool:
        """Try to download a checkpoint; returns False once it has failed too often."""


class SecureValidation:
    """Drives the sum, and names the best checkpoint."""

    def __init__(
        self,
        state: NodeState,
        own: OwnValidation,
        identity: Identity,
        remember: Callable[[str, bytes], Awaitable[None]],
    ) -> None:
        self._state, self._own = state, own
        self.sum = ScoreSum(identity, remember, by_programs=state.genesis.workload.needs_program)
        self.sums = state.genesis.privacy is not None and state.genesis.privacy.sum_metrics
        # The last weights, and what has happened since the run ended with them.
        self._root, self._stage, self._progress = b"", COLLECTING, 0
        self._ended_s = self._step_s = 0.0
        self._collected: set[bytes] = set()
        self._lock = asyncio.Lock()

    def stage(self, last: int) -> str:
        """Return the stage of the final evaluation, once this node has its own scores."""
        return self._stage if self._root == self._state.root(last) else COLLECTING

    def totals(self, last: int) -> dict[ScoreKey, Score]:
        """Return the combined scores of a run that has ended at this height, if known."""
        return self.sum.totals(self._state.root(last)) if last else {}

    def heights(self) -> list[int]:
        """Return the checkpoints that may become the best, which are spread over the run."""
        return [*filter(None, self.sum.candidates)]

    async def sampled(self, height: int, score: Score) -> None:
        """Note this node's score of a checkpoint, or of the initial model."""
        state, initial = self._state, self._state.genesis.anchor_root
        known = state.checkpoints.get(height)
        if not self.sums or (height and (known is None or known.root == initial)):
            return
        root, tokens = (known.root, known.tokens) if height and known else (initial, 0)
        new = Candidate(root, tokens, replace(score, means=bounded(score.means)))
        if "loss" in new.score:
            first = state.model.conditions.restored.height
            async with self._lock:
                await self.sum.add_candidate(height, new, state.run_span(), first)

    async def run(self) -> None:
        """Work until cancelled."""
        state, loop = self._state, asyncio.get_running_loop()
        watch = Watch(state.checkpoint_written, state.validation_changed)
        while state.genesis.is_secure:
            if self._own.has_last():
                await self._advance(state.model.height, loop.time())
            else:
                self._root = b""
                await state.best.agree(None, {})
            is_busy = self._root and self._stage != EXCHANGED and self._is_timely(loop.time())
            await watch.wait(TICK_S if is_busy else IDLE_S)

    def _is_timely(self, now: float) -> bool:
        return now < self._step_s + SUM_FOR_S

    async def _advance(self, last: int, now: float) -> None:
        state, root = self._state, self._state.root(last)
        if root != self._root:
            self._root, self._stage, self._progress = root, COLLECTING, 0
            self._ended_s = self._step_s = now
            self._collected = set()
        members = state.model.conditions.members
        if self.sums and (self._is_timely(now) or not self.totals(last)):
            await self._exchange(root, members, now)
        totals = self.totals(last)
        is_awaited = self.sums and self.sum.is_possible(root, members) and self._is_timely(now)
        if not await self._name_best(last, totals) or (is_awaited and not totals):
            self._stage = COLLECTING
        else:
            self._stage = EXCHANGED if members <= {state.node_id, *self._collected} else COLLECTED
        self._own.summarise()

    async def _exchange(self, root: bytes, members: frozenset[bytes], now: float) -> None:
        state, final = self._state, self._final_score(root)
        may_offer = "status.masked_score.masked" in state.disclosed
        if final or not may_offer or self._own.is_scored():
            stored = await asyncio.to_thread(checkpoint_directories, state.settings.node.directory)
            async with self._lock:
                await self.sum.offer(root, final if may_offer else None, stored)
        replies = await self._own.replies(state.links.connected)
        messages = {peer: each.masked_score for peer, each in replies.items()}
        are_scoring = any(each.validation.stage == SCORING for each in replies.values())
        since_s = self._ended_s if are_scoring else None
        async with self._lock:
            await self.sum.advance(root, final, members, messages, now, since_s)
        is_scoring = state.validation.stage == SCORING
        for peer, each in replies.items():
            has_decided, stage = each.masked_score.root == root, each.validation.stage
            is_scoring |= not has_decided and (
                stage == SCORING or each.training.state == "training"
            )
            if has_decided and each.masked_score.totals and stage in (COLLECTED, EXCHANGED):
                self._collected.add(peer)
        progress = self.sum.progress(root)
        is_scoring = is_scoring and not self.sum.totals(root) and now < self._ended_s + SLOW_FOR_S
        if progress > self._progress or is_scoring:
            self._progress, self._step_s = max(progress, self._progress), now

    def _final_score(self, root: bytes) -> Score | None:
        """Return this node's full score of these weights, with the weight that it may disclose."""
        state, privacy = self._state, self._state.genesis.privacy
        keys = (ScoreKey(each, True) for each in state.checkpoints if state.root(each) == root)
        score = next(filter(None, map(self._own.scores.own, keys)), None)
        if score is None or "loss" not in score:
            return None
        size, basis = score.weight if privacy is not None and privacy.weighted else Weight(0)
        size = size if state.genesis.recipe.is_exact else coarse(size)
        return replace(score, weight=Weight(size, basis))

    async def _name_best(self, last: int, totals: Mapping[ScoreKey, Score]) -> bool:
        """Return False while the best checkpoint is still to be downloaded."""
        state = self._state
        samples = {key.height: each for key, each in totals.items() if not key.full}
        # A later checkpoint may only have changed the members.
        samples = {last if state.root(h) == self._root else h: it for h, it in samples.items()}
        best = best_of_totals(samples, last, by_programs=state.genesis.workload.needs_program)
        await state.best.agree(best, {height: each["loss"] for height, each in samples.items()})
        if best in (last, state.best.height):
            return True
        holders = [each for each in state.links.connected if each in self.sum.message.group]
        if not holders:
            return not self._is_timely(asyncio.get_running_loop().time())
        return not await self._own.fetch(best, holders)
