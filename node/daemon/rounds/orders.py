"""Orders rounds from the training process as recipe/next_round.py plans, and records them."""

import asyncio
import math
import time
from collections import deque

import structlog

from shoal.aggregation.weighting.pace import Pace
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.trainer import RoundResult, TrainerProcess
from shoal.node.telemetry.run_events import RoundDone, Stages, loss_or_none, other_metrics
from shoal.recipe.next_round import MeshView, RoundPlan, next_round

log = structlog.get_logger()

ROUNDS_REMEMBERED = 4


class Orders:
    """`in_flight` counts the rounds that are running or queued."""

    def __init__(self, state: NodeState, trainer: TrainerProcess) -> None:
        self._state, self._model, self._facts = state, state.model, state.facts
        self.trainer, self.pace, self.in_flight = trainer, Pace(state.node_id), 0
        self.round_seconds = deque[float](maxlen=ROUNDS_REMEMBERED)
        # A round's number determines which data it reads, so a restarted node continues there.
        self._ordered = state.facts.sequence
        self._last_warmup_round = 0
        self._batch: int | None = None
        self._loop = asyncio.get_running_loop()
        state.facts.step_tokens = state.facts.full_step_tokens = int(trainer.ready["step_tokens"])

    def next(self) -> RoundPlan:
        """Return the plan for the round after those in flight."""
        state, genesis = self._state, self._state.genesis
        model, ready = self._model, self.trainer.ready
        view = MeshView(
            me=state.node_id,
            mesh=model.mesh(),
            members=len(model.conditions.members),
            shards=state.shards(),
            initial_size=model.run_plan.initial_size,
            span=state.run_span(),
            committed_tokens=model.conditions.tokens,
            tokens=model.tokens,
            in_flight=self.in_flight,
            outer_rate=model.conditions.alpha,
            is_secure=genesis.is_secure,
            rounds=model.conditions.rounds or 0,
            has_budget=genesis.budget is not None,
            is_full_batch=genesis.is_full_batch,
            labels=len(genesis.workload.labels),
            dominant_labels=state.labels_of_members(),
            step_tokens=int(ready["step_tokens"]),
            batch_bounds=ready.get("batch_bounds", ()),
            is_program=bool(ready.get("is_program")),
            paced=self.pace.steps,
        )
        return next_round(genesis.recipe, view)

    def send(self, plan: RoundPlan) -> None:
        """Queue a round."""
        facts, model = self._facts, self._model
        if plan.short_steps and not model.short_steps:
            why = "in longer rounds, the model would swing between labels"
            log.info("rounds.shortened", steps=plan.short_steps, why=why)
        if plan.batch != self._batch:
            log.info("training.batch", examples=plan.batch)
        model.short_steps, self._batch = plan.short_steps, plan.batch
        facts.step_tokens, facts.full_step_tokens = plan.step_tokens, plan.full_step_tokens
        facts.ordered_at = self._loop.time()
        self._ordered += 1
        self.in_flight += 1
        if plan.is_warmup:
            self._last_warmup_round = self._ordered
        self.trainer.order_round(
            self._ordered,
            steps=plan.steps,
            tokens_done=plan.tokens_done,
            step_tokens=plan.step_tokens * max(1, len(model.conditions.members)),
            schedule=plan.schedule,
            batch=plan.batch,
        )

    def record(self, result: RoundResult, frame_bytes: int, stages: Stages) -> RoundDone:
        """Add a finished round to the facts, and return its row for the trackers."""
        facts = self._facts
        facts.loss = result.loss
        facts.losses.add(self._loop.time(), result.loss)
        metrics = other_metrics(result.metrics or {})
        facts.metrics = other_metrics(facts.metrics | metrics)
        facts.steps += result.steps
        facts.tokens += result.tokens
        facts.computing_seconds += result.seconds
        facts.round_seconds = result.seconds
        self.round_seconds.append(result.seconds)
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
        return RoundDone(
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
            epsilon=facts.epsilon if self._state.genesis.budget is not None else None,
            metrics=metrics,
            stages=stages.done,
        )
