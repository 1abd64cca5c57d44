"""The data path: what a node does with its data in each round.

    train -> delta + residual -> compress -> sign -> announce
    pull -> verify -> decompress -> add                              (member/exchange.py)
    every E rounds: cut -> root -> attest -> PBFT -> certificate     (member/checkpointer.py)

recipe/next_round.py decides each round. Unless it names somebody to wait for, the training process
trains round r + 1 while the delta of round r is compressed. It switches to new starting weights
between two steps: after each of its rounds, and soon after deltas from peers arrive.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from fractions import Fraction
from pathlib import Path

import psutil
import structlog

from shoal.aggregation.rules.exact_senders import ExactSender
from shoal.aggregation.rules.rule import KEYS_TOKENS, Change, Closed, Expired, Summed
from shoal.aggregation.sums.groups import MEMBERS_MIN
from shoal.aggregation.sums.wide import OutOfRange
from shoal.aggregation.weighting.barrier import Barrier
from shoal.aggregation.weighting.basis import Basis
from shoal.aggregation.weighting.batch_sizes import applied_factors, batch_factors
from shoal.aggregation.weighting.pace import Pace
from shoal.compression.select import NonFiniteError
from shoal.gossip.delta import DeltaHeader
from shoal.gossip.errors import DeltaError
from shoal.gossip.terms import Restored
from shoal.node.daemon.exact_rounds import ExactRounds
from shoal.node.daemon.local_weights import LocalWeights
from shoal.node.daemon.lost_updates import LostUpdates
from shoal.node.daemon.privacy_spent import PrivacySpent
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.residuals import InNode, InTrainer
from shoal.node.daemon.slow_members import Presence, SlowMembers
from shoal.node.daemon.trainer import RoundResult, TrainerProcess
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.telemetry.harm_text import SUSPENDED
from shoal.node.telemetry.learning_state import AWAITING_MEMBERS
from shoal.node.telemetry.run_events import RoundDone, Row, Stages, loss_or_none, other_metrics
from shoal.recipe.next_round import MeshView, RoundPlan, Wait, next_round
from shoal.recipe.recipe import Recipe
from shoal.recipe.run_plan import Span
from shoal.training.privacy.settings import Privacy

log = structlog.get_logger()

# How long to wait for peers to confirm that this node may sign. They usually answer during the
# first round; without a network, training continues anyway.
CERTAIN_S = 10.0
# If this many local deltas are waiting for a cut because the mesh cannot commit, further rounds
# accumulate in the residual and are sent once it can.
OWN_PENDING_MAX = 256
# After computing new starting weights for peers' deltas, pause for FOLD_REST times as long as that
# took. This limits it to 5% of the time for a large model.
FOLD_REST = 20
# A user program takes new weights only between rounds, so they are prepared at most once per this
# part of a round, however many deltas arrive. The length of the first round is assumed.
PROGRAM_FOLDS, FIRST_ROUND_S = 10, 5.0
# Nor are they prepared during this share of the shortest of the last few rounds.
PROGRAM_QUIET, ROUNDS_REMEMBERED = 0.85, 4
ROUNDS_IN_FLIGHT = 2
UNWEIGHTED = (
    "the strategy delta-log does not weight programs by `dataset_size`; fedavg and the other "
    "strategies with exact rounds do"
)


class RoundLoop:
    """Turns finished training rounds into published deltas."""

    def __init__(
        self,
        *,
        publisher: Publisher,
        trainer: TrainerProcess,
        train: TrainSettings,
        directory: Path,
        tell: Callable[[Row], None],
        privacy: Privacy | None,
        remember: Callable[[str, bytes], Awaitable[None]],
        span: Callable[[], Span],
        begun: Callable[[], Awaitable[None]],
        ending: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0),
        recipe: Recipe = Recipe(),  # noqa: B008 - it is immutable
        is_secure: bool = False,
        labels: int = 0,
        shards: Callable[[], Mapping[bytes, int]] = dict,
        dominant_labels: Callable[[], Collection[str] | None] = tuple,
        presence: Callable[[], Presence] = Presence,
        why_withheld: Callable[[], str] = str,
        awaits_restore: Callable[[], bool] = bool,
    ) -> None:
        """Set up the loop.

        `remember` writes a named value durably. `span` returns the current stage of the run.
        `begun` is called before the first round, once the training process has the mesh's weights.
        `ending` is called after the run's last round, before a user program learns of the end.
        `shards` returns the size of each member's data. For the labels, see MeshView.
        `why_withheld` returns why this node may send no update at the moment, or "".
        """
        self._publisher, self._sender = publisher, publisher.sender
        self._me = publisher.identity.node_id
        self._model = model = publisher.model
        self._trainer = trainer
        self._train, self._is_secure, self._lost = (
            train,
            is_secure,
            LostUpdates(trainer, publisher.facts),
        )
        self._exact = (
            ExactRounds(publisher, trainer, directory, presence) if recipe.is_exact else None
        )
        self._local = LocalWeights(self._sender, model, trainer, train, directory)
        self._tell = tell
        self._privacy, self._is_full_batch = privacy, privacy is not None and privacy.full_batch
        self._recipe, self._labels = recipe, labels
        self._spent = PrivacySpent(publisher, remember)
        self._span = span
        self._begun, self._ending, self._why_withheld = begun, ending, why_withheld
        self._awaits_restore = awaits_restore
        # The newest restore that the live anchor includes, and that the trainer's weights do.
        self._restored = self._trains_from = model.terms.restored
        self._shards, self._dominant_labels = shards, dominant_labels
        # A round's number determines which data it reads, so a restarted node continues there.
        self._ordered = publisher.facts.sequence
        # The newest round whose delta is included in the anchor and the residual.
        self._accounted = 0
        self._in_flight = 0
        self._last_warmup_round = 0
        self._batch: int | None = None
        # The batch size in each member's latest delta.
        self._batches: dict[bytes, float] = {}
        self._is_first_start = True
        self.facts = publisher.facts
        self.facts.step_tokens = self.facts.full_step_tokens = int(trainer.ready["step_tokens"])
        place = InTrainer if trainer.ready.get("has_residual") else InNode
        self._residual = place(self._sender, model, trainer)
        self._pace, self._barrier = Pace(self._me), Barrier(self._me)
        self._slow = SlowMembers(self._me, train, self.facts, presence)
        self._round_seconds = deque[float](maxlen=ROUNDS_REMEMBERED)
        self._loop = asyncio.get_running_loop()
        # Set when the live anchor has updates from peers that the training process lacks.
        self._peer_updates = asyncio.Event()
        model.on_pending.append(self._on_added)
        model.on_anchor_change.append(self._on_change)

    async def run(self) -> None:
        """Train and publish until `max_rounds` deltas exist, or until cancelled if that is 0.

        The loop idles while the run is at its end.
        """
        self.facts.state = "waiting for membership"
        if self._exact:
            await self._exact.resume()
        if self._why_withheld() != SUSPENDED:
            await self._model.wait_until_member(self._me)
        await self._wait_for_min_members()
        await self._wait_for_policy()
        self.facts.state = "training"
        self.facts.began_at = asyncio.get_running_loop().time()
        self._restart_speed_measurement()
        await self._start_from_anchor()
        await self._begun()
        # The evaluation of the initial model says nothing about the speed of training.
        self._restart_speed_measurement()
        self._order_rounds()
        with suppress(TimeoutError):
            async with asyncio.timeout(CERTAIN_S):
                await self._publisher.certain.wait()
        while self._rounds_published < self._max_rounds:
            while not self._in_flight:
                await self._wait_for_policy()
                await (self._idle() if self._run_is_complete else self._wait_for_turn())
            result = await self._next_result()
            if result is None:
                # The remaining privacy budget does not cover a round.
                self.facts.steps_left = 0
                log.info("privacy.spent", epsilon=round(self.facts.epsilon, 3))
                break
            self._in_flight -= 1
            self._slow.lead.finished(result.seconds, self._loop.time())
            if result.spent is not None:
                await self._spent.record(result.spent)
            stages = Stages()
            stages.add("train", result.seconds)
            frame_bytes = await self._publish(result, stages)
            if frame_bytes:
                await self._local.save(self.facts.sequence)
            self._accounted = result.round
            if not self._exact:
                await self._continue_after(result, stages)
            elif not (frame_bytes or self._is_outdated):
                await self._exact.store_unsent()
            self._record_round(result, frame_bytes, stages)
        if self._exact and self._trainer.ready.get("is_program"):
            # The program ends with the result of its last round.
            await self._wait_for_turn()
        await self._finish()

    async def _continue_after(self, result: RoundResult, stages: Stages) -> None:
        await self._wait_for_deltas()
        if self._sender.starts_each_round or self._peer_updates.is_set():
            with stages("rebase"):
                await self._start_from_anchor(result.round)
        self._order_rounds()

    @property
    def _is_outdated(self) -> bool:
        """Whether a restore has dropped the weights from which the rounds in progress started."""
        return self._trains_from != self._model.terms.restored

    @property
    def _max_rounds(self) -> float:
        """The limit of this node's own rounds. Exact rounds are counted by the mesh instead."""
        limits = self._train.max_rounds, 0 if self._exact else self._model.mesh().rounds
        return min(filter(None, limits), default=math.inf)

    def may_send_unsent(self) -> bool:
        """Whether earlier training may be sent now, since no round in progress would add to it."""
        is_idle = not self._in_flight or self._trainer.awaits_program or self._trainer.has_failed
        return is_idle and not self._is_held_back()

    @property
    def _min_members(self) -> int:
        needs_sum = self._is_full_batch and self._is_secure
        return max(self._model.mesh_now.min_members, MEMBERS_MIN if needs_sum else 0)

    async def _wait_for_min_members(self) -> None:
        model = self._model
        while len(model.terms.members) < self._min_members and not model.terms.tokens:
            state = f"{AWAITING_MEMBERS} ({len(model.terms.members)} of {self._min_members})"
            if state != self.facts.state:
                self.facts.state = state
                log.info("training.waiting", why=f"{state}; `shoal invite` prints an invitation")
            await self._publisher.wait_for_change()

    async def _wait_for_policy(self) -> None:
        facts, before = self.facts, self.facts.state
        while (why := self._why_withheld()) and not self._run_is_complete:
            if why != facts.state:
                facts.state, facts.is_withheld = why, True
                log.warning("training.waiting", why=why)
                if why == SUSPENDED and self._trainer.ready.get("is_program"):
                    advice = "`shoal status` says why, and what to do"
                    self._trainer.warn(f"this node is suspended; {advice}", is_fatal=True)
            await self._publisher.wait_for_change()
        facts.state, facts.is_withheld = before, False

    async def _publish(self, result: RoundResult, stages: Stages) -> int:
        """Add a round to the residual and publish the compressed update; returns its size."""
        facts, size = self.facts, self._model.schema.trainable.layout.total
        if self._is_outdated:
            return 0
        terms = None if self._is_held_back() else self._model.terms
        try:
            draft = await self._residual.next_delta(result, terms, stages)
            facts.residual_norm = self._residual.norm
            if draft is None:
                return 0
            await self._publisher.publish(draft, stages)
        except NonFiniteError:
            log.error("round.skipped", round=result.round, why="its delta is not finite")
            self._lost.refused("its values are not finite")
        except OutOfRange as error:
            log.error("round.refused", round=facts.sequence, why=str(error))
            self._lost.warn(f"an update was refused: {error}", is_fatal=True)
        except DeltaError as error:
            # Peers would reject it too: a step is out of range, or the membership has ended.
            log.error("round.refused", round=facts.sequence, why=str(error))
            # An exact round's sender keeps the update, and sends it again.
            if self._exact or self._is_outdated:
                return 0
            self._lost.refused(str(error))
        else:
            self._lost.published(draft.kept)
            facts.frame_bytes += len(draft.frame)
            facts.values_kept += size if draft.sparse is None else len(draft.sparse.indices)
            facts.values_dense += size
            if self._rounds_published == 1:
                age_s = time.time() - psutil.Process().create_time()
                log.info("delta.first", seconds_after_start=round(age_s, 1))
            return len(draft.frame)
        await self._residual.clear()
        return 0

    def _on_added(self, header: DeltaHeader) -> None:
        if header.tokens > KEYS_TOKENS:
            self._batches[header.sender] = header.tokens / header.steps
            factor = applied_factors(self._factors, self._batches).get(header.sender, 1.0)
            tokens = math.ceil(header.tokens / factor)
            self._pace.record(header.sender, tokens, self._loop.time())
            # In synchronous rounds, a member cannot make up for small deltas by sending more.
            mesh = self._model.mesh_now
            size = mesh.local_steps * self.facts.step_tokens if mesh.round_wait_s else tokens
            self._slow.lead.heard(header.sender, size, self._loop.time())
            self._barrier.heard(header.sender, self._loop.time())
        if header.sender == self._me and self._privacy is not None:
            self._spent.on_own_delta(header)

    def _on_change(self, change: Change) -> None:
        """Runs on the model's thread."""
        if isinstance(change, Restored):
            self._restored = change
        if isinstance(change, Expired):
            log.warning("round.expired", rounds=[change.header.sequence])
        if isinstance(change, Summed) and change.sign > 0:
            missing = self._model.terms.members - change.step.members
            self._loop.call_soon_threadsafe(self._on_sum, missing)
        if (
            isinstance(change, Closed)
            and isinstance(self._sender, ExactSender)
            and change.members is not None
        ):
            problems, basis = self._model.problems, self._sender.basis
            self._loop.call_soon_threadsafe(self._lost.closed, problems, basis)
        if self._residual.on_change(change):
            self._loop.call_soon_threadsafe(self._peer_updates.set)

    def _on_sum(self, missing: frozenset[bytes]) -> None:
        if Wait.SUM in self._next_order().waits:
            self._slow.summed(missing)

    @property
    def _rounds_published(self) -> int:
        """The number of rounds that this node has published, over all its runs."""
        return self.facts.sequence - self._sender.keys_made

    async def _finish(self) -> None:
        await self._local.flush()
        self.facts.state, self.facts.awaited = "finished", ()
        self.facts.ended_at = asyncio.get_running_loop().time()
        self._trainer.rest()
        log.info("training.finished", rounds=self.facts.sequence)

    async def _idle(self) -> None:
        """Idle until the run is extended, then resume from the mesh's current weights."""
        if self._exact:
            await self._start_from_anchor()
        await self._ending()
        await self._finish()
        while self._run_is_complete:
            await self._publisher.wait_for_change()
        facts = self.facts
        facts.state = "training"
        facts.began_at += asyncio.get_running_loop().time() - facts.ended_at
        facts.ended_at = 0.0
        self._restart_speed_measurement()
        log.info("training.resumed", tokens=self._model.tokens, of=self._span().end)
        await self._start_from_anchor()
        self._order_rounds()

    def _restart_speed_measurement(self) -> None:
        self.facts.resumed_at, self.facts.resumed_tokens = self._loop.time(), self._model.tokens
        self._slow.lead.restart(self._loop.time())

    async def _wait_for_turn(self) -> None:
        """Wait for those whom the next order names, then start from the new weights."""
        while not (self._run_is_complete or self._why_withheld()):
            order = self._next_order()
            is_lockstep = Wait.BEHIND in order.waits
            wait_s = await self._wait_for_behind_s(order) if is_lockstep else 0.0
            if not wait_s and self._may_train(order):
                await self._start_from_anchor()
                return self._send(self._next_order()) if is_lockstep else self._order_rounds()
            if self._exact:
                self._exact.note_awaited()
            await self._publisher.wait_for_change(
                wait_s or self._wait_for_slower_s(order) or math.inf
            )
        # A user program ends with these weights.
        await self._start_from_anchor()

    async def _wait_for_deltas(self) -> None:
        """After a synchronous round, wait until the live anchor has the other members' deltas."""
        began_s = self._loop.time()
        while not self._in_flight and Wait.DELTAS in (order := self._next_order()).waits:
            if order.is_over or self._is_outdated:
                return
            shards, limit_s = self._shards(), self._model.mesh_now.round_wait_s
            pending = await self._model.pending_counts(filter(shards.get, shards))
            now_s = self._loop.time()
            wait_s = self._barrier.wait_s(pending, limit_s=limit_s, began_s=began_s, now_s=now_s)
            if not wait_s:
                return
            await self._publisher.wait_for_change(wait_s)

    def _may_train(self, order: RoundPlan) -> bool:
        if self._why_withheld() or self._awaits_restore():
            return False
        if self._is_outdated and (self._in_flight or self._restored != self._model.terms.restored):
            return False
        if self._exact:
            return not (self._in_flight or order.is_over) and self._exact.may_train()
        if order.waits & (Wait.SUM | Wait.BEHIND):
            # A full-batch step is taken only if its delta can be sent at once.
            is_held = Wait.BEHIND in order.waits and self._is_held_back(is_quiet=True)
            return not (self._in_flight or is_held) and self._sender.can_send(self._model.terms)
        limit = 1 if Wait.DELTAS in order.waits else ROUNDS_IN_FLIGHT
        return self._in_flight < limit and not self._wait_for_slower_s(order)

    def _wait_for_slower_s(self, order: RoundPlan) -> float:
        if Wait.SLOWER not in order.waits or order.is_over:
            return 0.0
        factors = applied_factors(self._factors, self._batches)
        shards, now_s = self._shards(), self._loop.time()
        return self._slow.wait_s(shards, now_s, is_idle=not self._in_flight, factors=factors)

    async def _wait_for_behind_s(self, order: RoundPlan) -> float:
        others = self._shards().keys() - {self._me}
        if Wait.SUM in order.waits:
            # A secure sum waits for the members that are online.
            return self._slow.lockstep_s(others, self._loop.time(), only_offline=True)
        newest = await self._model.newest_sequences()
        # Not `facts.sequence`, which also counts refused deltas that no other member has seen.
        behind = {each for each in others if newest.get(each, 0) < newest.get(self._me, 0)}
        return self._slow.lockstep_s(behind, self._loop.time())

    @property
    def _factors(self) -> Mapping[bytes, Fraction]:
        """The factor for each member's batch size, if the mesh has proportional batches."""
        return batch_factors(self._shards()) if self._model.mesh_now.proportional_batches else {}

    @property
    def _run_is_complete(self) -> bool:
        """Whether the run has reached its end, counting the rounds that are in progress."""
        if self._awaits_restore():
            return False
        is_over = self._next_order().is_over
        if self._exact:
            is_over = is_over and self._model.tally.is_applied()
        if is_over or self._privacy is None or not self._is_full_batch:
            return is_over
        model, steps = self._model, self._model.mesh_now.local_steps
        share = self._train.reserved_share if len(model.terms.members) == 1 else 0.0
        reserved = int(share * self._privacy.steps / steps) * steps
        # A member that has missed a secure sum has steps left when the others finish.
        is_left_over = model.terms.tokens > 0 and model.tally.lacks_senders()
        return is_left_over or self.facts.steps_left - reserved < steps

    async def _next_result(self) -> RoundResult | None:
        """Wait for the next finished round, passing peers' deltas to the trainer meanwhile."""
        result = asyncio.ensure_future(self._trainer.next_result())
        updates = asyncio.ensure_future(self._peer_updates.wait())
        try:
            if self._trainer.ready.get("is_program") and self._round_seconds:
                await asyncio.wait((result,), timeout=PROGRAM_QUIET * min(self._round_seconds))
            while not result.done():
                await asyncio.wait((result, updates), return_when=asyncio.FIRST_COMPLETED)
                if self._exact and not self._trainer.ready.get("is_program"):
                    # An exact round keeps its starting weights. A program may not have begun yet.
                    await asyncio.wait((result,))
                elif self._trainer.in_last_step:
                    # New starting weights would arrive too late for this round and would delay the
                    # next ones, which are more recent.
                    await asyncio.wait((result,))
                elif updates.done() and not result.done():
                    took_s = await self._start_from_anchor()
                    updates = asyncio.ensure_future(self._peer_updates.wait())
                    await asyncio.wait((result,), timeout=self._rest_after(took_s))
            return result.result()
        finally:
            result.cancel()
            updates.cancel()

    def _rest_after(self, fold_s: float) -> float:
        """Return the pause in seconds after new starting weights that took `fold_s` to compute."""
        if not self._trainer.ready.get("is_program"):
            return FOLD_REST * fold_s
        return max(FOLD_REST * fold_s, (self.facts.round_seconds or FIRST_ROUND_S) / PROGRAM_FOLDS)

    def _is_held_back(self, *, is_quiet: bool = False) -> bool:
        if not self._publisher.certain.is_set() or self._why_withheld():
            return True
        if self._exact and self._next_order().is_over:
            return True
        if self._model.index.pending_of(self._me) < OWN_PENDING_MAX:
            return False
        if not is_quiet:
            log.warning("round.held-back", why="too many deltas are waiting for a checkpoint")
        return True

    async def _start_from_anchor(self, used: int | None = None) -> float:
        """Send new starting weights to the trainer: the live anchor and part of the residual.

        `used` is the last round, if its delta is no longer needed. Returns the seconds spent
        computing the weights.
        """
        slot = await self._trainer.weights_slot(None if self._local.needs_starts else used)
        self._peer_updates.clear()
        # The training process takes the frozen weights from its first starting point and keeps
        # them. A user program may have overwritten them.
        is_program = self._trainer.ready.get("is_program")
        with_frozen = self._is_first_start or self._local.needs_starts or is_program
        self._is_first_start = False
        if self._trains_from != self._restored and not self._in_flight:
            self._trains_from = self._restored
            await self._residual.clear()
            self._trainer.forget_training()
            self._restart_speed_measurement()
        # The run's result, without any training that came too late for it.
        is_final = self._exact and self._next_order().is_over

        def fill() -> float:
            began = time.perf_counter()
            if is_final or (with_frozen and self._model.schema.frozen):
                self._model.live.write_weights(slot)
            if not is_final:
                self._residual.write_start(slot)
            return time.perf_counter() - began

        took_s = await self._model.compute_briefly(fill)
        self._trainer.rebase(self._accounted, keep=self._local.needs_starts)
        return took_s

    def _next_order(self) -> RoundPlan:
        model, ready = self._model, self._trainer.ready
        view = MeshView(
            me=self._me,
            mesh=model.mesh(),
            members=len(model.terms.members),
            shards=self._shards(),
            initial_size=model.run_plan.initial_size,
            span=self._span(),
            committed_tokens=model.terms.tokens,
            tokens=model.tokens,
            in_flight=self._in_flight,
            outer_rate=model.terms.alpha,
            is_secure=self._is_secure,
            rounds=model.terms.rounds or 0,
            is_full_batch=self._is_full_batch,
            labels=self._labels,
            dominant_labels=self._dominant_labels(),
            step_tokens=int(ready["step_tokens"]),
            batch_bounds=ready.get("batch_bounds", ()),
            is_program=bool(ready.get("is_program")),
            paced=self._pace.steps,
        )
        return next_round(self._recipe, view)

    def _order_rounds(self) -> None:
        """Keep the training process busy: one round runs while the next is queued."""
        while self._rounds_published + self._in_flight < self._max_rounds:
            order = self._next_order()
            # Only `_wait_for_turn` can tell whether a member is behind.
            is_blocked = Wait.BEHIND in order.waits or order.is_over or self._is_outdated
            if is_blocked or not self._may_train(order):
                return
            self._send(order)

    def _send(self, order: RoundPlan) -> None:
        facts, model = self.facts, self._model
        if order.short_steps and not model.short_steps:
            why = "in longer rounds, the model would swing between labels"
            log.info("rounds.shortened", steps=order.short_steps, why=why)
        if order.batch != self._batch:
            log.info("training.batch", examples=order.batch)
        model.short_steps, self._batch = order.short_steps, order.batch
        facts.step_tokens, facts.full_step_tokens = order.step_tokens, order.full_step_tokens
        facts.ordered_at = self._loop.time()
        facts.awaited = () if self._exact else facts.awaited
        self._ordered += 1
        self._in_flight += 1
        if order.is_warmup:
            self._last_warmup_round = self._ordered
        self._trainer.order_round(
            self._ordered,
            steps=order.steps,
            tokens_done=order.tokens_done,
            step_tokens=order.step_tokens * max(1, len(model.terms.members)),
            schedule=order.schedule,
            batch=order.batch,
        )

    def _record_round(self, result: RoundResult, frame_bytes: int, stages: Stages) -> None:
        facts = self.facts
        weight = self._trainer.program_weight
        if weight and weight.basis == Basis.DATASET and not (self._exact or facts.steps):
            self._lost.warn(UNWEIGHTED)
        facts.loss = result.loss
        facts.losses.add(self._loop.time(), result.loss)
        metrics = other_metrics(result.metrics or {})
        facts.metrics = other_metrics(facts.metrics | metrics)
        facts.steps += result.steps
        facts.tokens += result.tokens
        facts.computing_seconds += result.seconds
        facts.round_seconds = result.seconds
        self._round_seconds.append(result.seconds)
        facts.tokens_per_second = result.tokens / max(result.seconds, 1e-9)
        facts.was_warming_up = result.round <= self._last_warmup_round
        if result.round == self._last_warmup_round:
            # Only the time estimate starts again; a member's lead over the others still counts.
            facts.resumed_at, facts.resumed_tokens = self._loop.time(), self._model.tokens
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
                mesh_tokens=self._model.tokens,
                seconds=round(result.seconds, 4),
                delta_bytes=frame_bytes,
                epsilon=facts.epsilon if self._privacy is not None else None,
                metrics=metrics,
                stages=stages.done,
            )
        )
