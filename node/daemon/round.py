"""The data path on one screen: what a node does with its data, round after round.

    train -> delta + residual -> compress -> sign -> announce
    pull -> verify -> decompress -> add                              (gossip_driver.py)
    every E rounds: cut -> root -> attest -> PBFT -> certificate     (consensus_driver.py)

The training process never waits for this: it trains round r + 1 while the delta of round r is
compressed. It switches to a new starting point between two steps: after each own round, and soon
after deltas of others arrive.
"""

import asyncio
import json
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import structlog
import torch

from shoal.compression.codec import SparseDelta
from shoal.compression.residual import Residual
from shoal.compression.select import NonFiniteError
from shoal.gossip.delta import Delta, DeltaHeader, make_delta
from shoal.gossip.errors import DeltaError
from shoal.gossip.strategies.delta_log import say
from shoal.gossip.weighting.delta_terms import DeltaTerms
from shoal.gossip.weighting.pace import Pace
from shoal.node.daemon.shared_model import ExpiredDelta, SharedModel
from shoal.node.daemon.trainer import RoundResult, TrainerProcess, TrainingFailed
from shoal.node.identity.identity import Identity
from shoal.node.models.local_average import OwnMean
from shoal.node.models.weight_snapshots import WeightSnapshots
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.settings.run_length import schedule
from shoal.node.telemetry.run_events import RoundDone, Row, Stages, loss_or_none, other_metrics
from shoal.training.privacy.privacy import Privacy

log = structlog.get_logger()

# The others are usually heard before the first round has ended. Without a network, train on.
CERTAIN_S = 10.0
# If this many own deltas wait for a cut because the mesh cannot commit, further rounds stay in the
# residual and are sent once it can.
OWN_PENDING_MAX = 256
# Computing a starting point because of others' deltas is followed by a pause of FOLD_REST times its
# duration, which limits it to 5 % of the time for a large model.
FOLD_REST = 20
ROUNDS_IN_FLIGHT = 2
# How often to look whether a run that has ended goes on.
LOOK_FOR_TEXT_S = 1.0
# Where the database keeps what privacy has cost.
SPENT = "privacy"


@dataclass(slots=True)
class RoundFacts:
    """The state of training for `shoal status`."""

    state: str = "starting"
    sequence: int = 0
    loss: float = 0.0
    steps: int = 0
    tokens: int = 0
    tokens_per_second: float = 0.0
    round_seconds: float = 0.0
    computing_seconds: float = 0.0
    began_at: float = 0.0
    # Of the whole mesh at that moment.
    began_tokens: int = 0
    ended_at: float = 0.0
    frame_bytes: int = 0
    values_kept: int = 0
    values_dense: int = 0
    residual_norm: float = 0.0
    evaluations: dict[int, float] = field(default_factory=dict)
    # The newest values of what else was measured, by name.
    metrics: dict[str, float] = field(default_factory=dict)
    # What privacy has cost, and how many more steps it allows.
    epsilon: float = 0.0
    steps_left: int = 0


def zeros(size: int) -> torch.Tensor:
    """A vector whose memory is taken, and cleared, only where it is first written: clearing all of
    a large one at once would keep the event loop waiting."""
    return torch.from_numpy(np.zeros(size, dtype=np.float32))


class RoundLoop:
    """Turns finished training rounds into published deltas."""

    def __init__(
        self,
        *,
        identity: Identity,
        model: SharedModel,
        trainer: TrainerProcess,
        train: TrainSettings,
        directory: Path,
        facts: RoundFacts,
        tell: Callable[[Row], None],
        privacy: Privacy | None,
        remember: Callable[[str, bytes], Awaitable[None]],
        length: Callable[[], int],
        begun: Callable[[], Awaitable[None]],
        certain: asyncio.Event,
    ) -> None:
        """facts: kept up to date for others; `facts.sequence` is the last round of this node.
        remember: writes a named value to the disk before it returns. length: how many tokens the
        mesh learns until the run ends, 0 if it does not. begun: is called before the first round,
        once the training process has the mesh's weights. certain: set once this node may sign;
        until then its rounds stay in the residual."""
        self._identity = identity
        self._model = model
        self._trainer = trainer
        self._step_tokens = int(trainer.ready["step_tokens"])
        self._max_rounds = train.max_rounds
        self._snapshots = WeightSnapshots(directory, train.snapshot_rounds)
        self._own = OwnMean(directory, model.schema, train.own_mean_rounds)
        # Whether starting points are needed again, for this node's own weights.
        self._keeps_starts = self._own.wanted or bool(train.snapshot_rounds)
        self._writing: asyncio.Task[None] | None = None
        self._tell = tell
        self._privacy = privacy
        self._remember = remember
        self._length = length
        self._begun = begun
        self._certain = certain
        # The newest delta of this node that others have.
        self._known_to_others = 0
        # A round's number determines which text it reads, so a restarted node continues there.
        self._ordered = facts.sequence
        # The newest round whose delta is included in the anchor and the residual.
        self._accounted = 0
        self._in_flight = 0
        self.facts = facts
        self.residual = Residual(zeros(model.schema.layout.total), model.rules.beta)
        # The delta that is being published, before it was encoded.
        self._kept: SparseDelta | None = None
        self._pace = Pace(identity.node_id)
        # Set when the live anchor has deltas of others that the training process lacks.
        self._news = asyncio.Event()
        model.watchers.append(self._on_added)

    def _on_added(self, header: DeltaHeader) -> None:
        now_s = asyncio.get_running_loop().time()
        self._pace.heard(header.sender, header.tokens, now_s)
        if header.sender != self._identity.node_id:
            self._news.set()
        else:
            self._learn_of_own(header)

    def _learn_of_own(self, header: DeltaHeader) -> None:
        if self._privacy is not None:
            self._known_to_others = max(self._known_to_others, header.sequence)
            self.facts.epsilon = max(self.facts.epsilon, header.spent / 1000)

    @property
    def _made(self) -> int:
        """The number of rounds that this node has published, over all its runs."""
        return self.facts.sequence

    async def run(self) -> None:
        """Train and publish until `max_rounds` deltas exist; 0: until cancelled.

        Rests while all text has been learned."""
        self.facts.state = "waiting for membership"
        await self._model.wait_until_member(self._identity.node_id)
        self.facts.state = "training"
        self.facts.began_at = asyncio.get_running_loop().time()
        self.facts.began_tokens = self._model.tokens
        await self._start_from_anchor()
        await self._begun()
        self._order_rounds()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._certain.wait(), CERTAIN_S)
        while self._made < (self._max_rounds or math.inf):
            if not self._in_flight:
                await self._rest()
            result = await self._next_result()
            if result is None:
                # What is left is less than a round.
                self.facts.steps_left = 0
                log.info("privacy.spent", epsilon=round(self.facts.epsilon, 3))
                break
            self._in_flight -= 1
            await self._account(result.spent)
            stages = Stages()
            stages.add("train", result.seconds)
            delta = await self._make_delta(result, stages)
            if delta is not None:
                with stages("publish"):
                    await self._publish_or_skip(delta)
                if delta.header.sequence == 1:
                    age_s = time.time() - psutil.Process().create_time()
                    log.info("delta.first", seconds_after_start=round(age_s, 1))
                await self._keep_own(result.round)
            self._accounted = result.round
            with stages("rebase"):
                await self._start_from_anchor(result.round)
            self._order_rounds()
            self._note(result, 0 if delta is None else len(delta.frame), stages)
        await self._finish()

    async def _finish(self) -> None:
        await self._written()
        self.facts.state = "finished"
        self.facts.ended_at = asyncio.get_running_loop().time()
        self._trainer.rest()
        log.info("training.finished", rounds=self.facts.sequence)

    async def _rest(self) -> None:
        """Wait until there is more to learn, then go on from what the mesh has by then."""
        await self._finish()
        while self._is_learned:
            # A new member causes a checkpoint, new parameters do not.
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_FOR_TEXT_S):
                    await self._model.wait_for_change()
        facts = self.facts
        facts.state = "training"
        facts.began_at += asyncio.get_running_loop().time() - facts.ended_at
        facts.ended_at = 0.0
        log.info("training.resumed", tokens=self._model.tokens, of=self._length())
        await self._start_from_anchor()
        self._order_rounds()

    @property
    def _is_learned(self) -> bool:
        """Whether the run has reached its end, with the rounds that all members compute now."""
        length = self._length()
        return 0 < length <= self._tokens_soon

    async def _account(self, spent: Mapping[str, Any] | None) -> None:
        """Write down what privacy has cost, before anything that follows from it is said.

        Raises TrainingFailed if this node has spent more than its directory knows.
        """
        if spent is None:
            return
        settled = self._model.index.settled.floor(self._identity.node_id)
        if max(settled, self._known_to_others) > self.facts.sequence:
            raise TrainingFailed(
                "others have deltas of this node that its directory does not know, so it is a copy "
                "or a backup, and what its records have cost is unknown; join with a new directory"
            )
        # Rounded up as in the headers of deltas, so that no two places say different things.
        epsilon = max(self.facts.epsilon, math.ceil(1000 * spent["epsilon"]) / 1000)
        await self._remember(SPENT, json.dumps({**spent, "epsilon": epsilon}).encode())
        self.facts.epsilon = epsilon
        self.facts.steps_left = spent["steps_left"]

    async def _next_result(self) -> RoundResult | None:
        """Wait for the next finished round, and pass on others' deltas meanwhile."""
        result = asyncio.ensure_future(self._trainer.next_result())
        news = asyncio.ensure_future(self._news.wait())
        try:
            while not result.done():
                await asyncio.wait((result, news), return_when=asyncio.FIRST_COMPLETED)
                if self._trainer.in_last_step:
                    # A starting point would come too late for this round, and then keep the next
                    # one waiting, which has more in it.
                    await asyncio.wait((result,))
                elif news.done() and not result.done():
                    took_s = await self._start_from_anchor()
                    news = asyncio.ensure_future(self._news.wait())
                    await asyncio.wait((result,), timeout=FOLD_REST * took_s)
            return result.result()
        finally:
            result.cancel()
            news.cancel()

    async def _publish_or_skip(self, delta: Delta) -> None:
        try:
            # Taken out, as its memory is needed for the next one.
            sparse, self._kept = self._kept, None
            await self._model.add(delta, own=True, sparse=sparse)
        except DeltaError as error:
            # Others would refuse it too: a step out of range, or an ended membership.
            log.error("round.refused", round=delta.header.sequence, why=str(error))
            await self._clear_residual()

    async def _make_delta(self, result: RoundResult, stages: Stages) -> Delta | None:
        """Create the delta of a finished round: residual, selection, compression, signature."""
        parameters = self._model.parameters
        try:
            frame = await self._make_frame(result, parameters, stages)
        except NonFiniteError:
            log.error("round.skipped", round=result.round, why="its delta is not finite")
            await self._clear_residual()
            return None
        if frame is None:
            return None
        self.facts.sequence += 1
        with stages("sign"):
            return make_delta(
                frame,
                mesh_id=self._model.mesh_id,
                sender=self._identity.node_id,
                sequence=self.facts.sequence,
                height=parameters.height,
                steps=result.steps,
                tokens=result.tokens,
                sign=self._identity.sign,
                spent=round(1000 * self.facts.epsilon),
            )

    async def _make_frame(
        self, result: RoundResult, parameters: DeltaTerms, stages: Stages
    ) -> bytes | None:
        """Compress a round's delta; None if nothing is to be sent. Raises NonFiniteError."""
        self.residual.beta = self._model.rules.beta
        delta = self._trainer.delta_slot(result.round)
        return await self._model.compute(
            lambda: self._compress(delta, result.steps, parameters, stages)
        )

    def _compress(
        self, delta: torch.Tensor, steps: int, parameters: DeltaTerms, stages: Stages
    ) -> bytes | None:
        with stages("residual"):
            self.residual.absorb(delta)
        if self._is_held_back():
            return None
        with stages("compress"):
            kept, frame = say(self.residual, parameters, self._model.schema, steps)
        self._keep_said(kept, frame)
        self.facts.residual_norm = float(self.residual.error.norm())
        return frame

    def _is_held_back(self) -> bool:
        if not self._certain.is_set():
            return True
        if self._model.index.pending_of(self._identity.node_id) < OWN_PENDING_MAX:
            return False
        log.warning("round.held-back", why="too many deltas wait for a cut")
        return True

    def _keep_said(self, kept: SparseDelta, frame: bytes) -> None:
        self._kept = kept
        self.facts.frame_bytes += len(frame)
        self.facts.values_kept += len(kept.indices)
        self.facts.values_dense += self._model.schema.layout.total

    async def _clear_residual(self) -> None:
        await self._model.compute(self.residual.clear)

    async def _keep_own(self, number: int) -> None:
        """Store this node's own weights after a round, if configured."""
        sequence = self.facts.sequence
        asked = sequence in self._snapshots.rounds
        if not asked and not self._own.wanted:
            return
        last = sequence == self._max_rounds
        due = last or sequence % self._model.rules.rounds_per_checkpoint == 0
        # The weights from which the process started this round, or will start the next.
        start = await self._trainer.weights_slot()

        def keep() -> torch.Tensor | None:
            delta = self._since_start(number)
            if self._own.wanted:
                self._own.add(start, delta)
            if asked:
                kinds = {"own": start - delta, "live": self._model.live.to_weights()}
                mean = {} if self._own.weights is None else {"mean": self._own.weights}
                self._snapshots.keep(sequence, {**kinds, **mean})
            # Copied, since the next round changes it while this one is being written.
            return self._own.weights.clone() if due and self._own.weights is not None else None

        mean = await self._model.compute(keep)
        if mean is not None:
            # A slow disk delays neither others' deltas nor the next round.
            await self._written()
            self._writing = asyncio.create_task(asyncio.to_thread(self._own.write, sequence, mean))

    def _since_start(self, number: int) -> torch.Tensor:
        """The way from the last starting point to this node's own weights after a round."""
        return self._trainer.delta_slot(number)

    async def _written(self) -> None:
        if self._writing is not None:
            await self._writing

    async def _start_from_anchor(self, used: int | None = None) -> float:
        """Give the training process a new starting point: the live anchor with a share of the
        residual.

        used: the last round, if its delta is no longer needed. Returns the seconds that it took to
        compute.
        """
        slot = await self._trainer.weights_slot(None if self._keeps_starts else used)
        self._news.clear()

        def fill() -> float:
            began = time.perf_counter()
            self._write_start(slot)
            return time.perf_counter() - began

        took_s = await self._model.compute(fill)
        self._trainer.rebase(self._accounted, keep=self._keeps_starts)
        return took_s

    def _write_start(self, slot: torch.Tensor) -> None:
        share = self._model.rules.start_share
        self._model.live.starting_point(self.residual.error, share, out=slot)

    @property
    def _step_tokens_of_all(self) -> int:
        return self._step_tokens * max(1, len(self._model.parameters.members))

    @property
    def _tokens_soon(self) -> int:
        """The tokens of the whole mesh after the rounds in flight, if others are as fast."""
        steps = self._in_flight * self._model.rules.local_steps
        return self._model.tokens + steps * self._step_tokens_of_all

    def _order_rounds(self) -> None:
        """Keep the training process busy: one round is computed, and the next one waits."""
        while self._in_flight < ROUNDS_IN_FLIGHT and not self._is_learned:
            if self._max_rounds and self._made + self._in_flight >= self._max_rounds:
                return
            self._order_round()

    def _order_round(self) -> None:
        tokens_done = self._tokens_soon
        self._ordered += 1
        self._in_flight += 1
        mesh = self._model.rules
        self._trainer.order_round(
            self._ordered,
            steps=self._pace.steps(mesh.local_steps),
            tokens_done=tokens_done,
            step_tokens=self._step_tokens_of_all,
            schedule=schedule(mesh, self._length()),
        )

    def _note(self, result: RoundResult, frame_bytes: int, stages: Stages) -> None:
        facts = self.facts
        facts.loss = result.loss
        metrics = other_metrics(result.metrics or {})
        facts.metrics = other_metrics(facts.metrics | metrics)
        facts.steps += result.steps
        facts.tokens += result.tokens
        facts.computing_seconds += result.seconds
        facts.round_seconds = result.seconds
        facts.tokens_per_second = result.tokens / max(result.seconds, 1e-9)
        log.info(
            "round.published",
            round=facts.sequence,
            loss=None if math.isnan(result.loss) else round(result.loss, 4),
            seconds=round(result.seconds, 2),
            bytes=frame_bytes,
        )
        self._tell(
            RoundDone(
                time_s=time.time(),
                round=facts.sequence,
                height=self._model.height,
                loss=loss_or_none(result.loss),
                steps=result.steps,
                tokens=result.tokens,
                tokens_total=facts.tokens,
                seconds=round(result.seconds, 4),
                delta_bytes=frame_bytes,
                epsilon=facts.epsilon if self._privacy is not None else None,
                metrics=metrics,
                stages=stages.done,
            )
        )

    async def restore_expired(self, expired: list[ExpiredDelta]) -> None:
        """Return own deltas that no cut included to the residual."""
        if expired:
            log.warning("round.expired", rounds=[delta.header.sequence for delta in expired])
            await self._restore(expired)

    async def _restore(self, expired: list[ExpiredDelta]) -> None:
        def restore() -> None:
            for delta in expired:
                self.residual.restore(delta.sparse, delta.scales)

        await self._model.compute(restore)
