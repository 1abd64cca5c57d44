"""The part of a node that trains the mesh's model, and that screens, scores and records it.

training process ──► round loop ──► publisher ──► shared model
checkpoint on disk ──► evaluation, screening ──► best checkpoint, model card, votes
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import structlog

from shoal.aggregation.rules.shrinkage import is_relearning
from shoal.aggregation.sums import member as masking
from shoal.aggregation.weighting.basis import Weight
from shoal.consensus.ledger.changes import Change
from shoal.gossip.conditions import Stage
from shoal.node.common.errors import UserError
from shoal.node.daemon.best_checkpoint import BestCheckpoint
from shoal.node.daemon.extension import RunObserver
from shoal.node.daemon.mesh_validation import STORED, MeshValidation
from shoal.node.daemon.model_card import keep_model_card
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.questions import ANSWERS, Questions
from shoal.node.daemon.recorder import recorded_run
from shoal.node.daemon.restores import Restores
from shoal.node.daemon.rounds.early_stop import vote_to_stop
from shoal.node.daemon.rounds.kinds import loop_of
from shoal.node.daemon.rounds.loop import Hooks
from shoal.node.daemon.run_status import run_status
from shoal.node.daemon.score_sum import STORED_SUM
from shoal.node.daemon.screening import Screening
from shoal.node.daemon.shared_text import share_text
from shoal.node.daemon.trainer import TrainerProcess, TrainingFailed
from shoal.node.daemon.until_done import await_failure
from shoal.node.daemon.worker import NodeWorker
from shoal.node.identity.identity import Identity
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint
from shoal.node.storage.database import Database
from shoal.node.telemetry.learning_state import collapsed
from shoal.node.telemetry.run_events import Rows, Tracker
from shoal.node.telemetry.status_client import StatusReply
from shoal.training.privacy.settings import SHARED_DATA_CONFLICT, coarse

log = structlog.get_logger()


class TrainingRun:
    """A node has one if its mesh has a model, even if the node itself does not train."""

    def __init__(
        self,
        state: NodeState,
        *,
        identity: Identity,
        database: Database,
        worker: NodeWorker,
        rows: Rows,
        vote: Callable[[Change], None],
        observer: RunObserver,
    ) -> None:
        self._state, self._database, self._rows, self._observer = state, database, rows, observer
        self._settings, self._genesis, self._model = state.settings, state.genesis, state.model
        state.best, state.questions = self._make_best(), Questions(database.put_meta)
        state.guards_sums, state.agreed_names = observer.guards_sums, observer.member_names()

        secrets = masking.Masker(
            identity.node_id,
            draw=os.urandom,
            shared_with=identity.shared_with,
            allows=observer.allows_sum,
        )
        sender = state.model.tally.sender(secrets, state.facts.sequence, self._weight)
        self.publisher = Publisher(
            identity, state.model, sender, state.facts, worker.certain, state.disclosed
        )
        self._validation = MeshValidation(
            state, rows.tell, database.put_meta, worker.fetch_earlier, identity
        )
        self._evaluation = self._validation.evaluation
        self._vote = vote
        self._screening = Screening(state, vote)
        self._restores = Restores(state, vote, worker.fetch_earlier)
        state.findings = self._screening.shown_findings
        state.strikes = self._screening.strikes
        state.awaits_verdict = self._screening.holds_end
        state.awaits_restore = lambda: (
            self._screening.holds_training() or self._restores.is_awaited()
        )

    def _make_best(self) -> BestCheckpoint:
        state, model = self._state, self._model
        return BestCheckpoint(
            me=state.node_id,
            directory=self._settings.node.directory,
            remember=self._database.put_meta,
            measures_all=lambda: state.run_tokens() > 0 and not self._settings.train.program,
            changed_after=lambda: (model.conditions.stage or Stage()).changed_after,
            # A node's own losses would favour a model that leans toward its own data, and epsilon
            # does not cover a choice that depends on them.
            takes_newest=lambda: self._genesis.privacy is not None,
            is_relearning=lambda: is_relearning(model.conditions, state.run_tokens()),
            restored_at=lambda: model.conditions.restored.height,
            ignored=self._excluded,
            collapsed=self._collapsed,
            by_programs=self._genesis.workload.needs_program,
        )

    def _excluded(self) -> list[bytes]:
        ledger = self._state.member.replica.ledger
        return [*ledger.oversight.suspended, *ledger.evictions()]

    def _collapsed(self) -> dict[int, int]:
        """Return the checkpoints that secure aggregation may have hidden a harmful update in."""
        # A program's own loss may rise by any factor while that of all members falls.
        if not self._genesis.is_secure or self._genesis.budget or self._settings.train.program:
            return {}
        start, first = self._state.run_span().start, self._model.conditions.restored.height
        # A copy, since another thread calls this.
        stage = {each.height for each in [*self._state.checkpoints.values()] if each.tokens > start}
        own = self._state.best.own.items()
        return collapsed({height: loss for height, loss in own if first <= height in stage})

    def _weight(self) -> Weight:
        """Return this node's number of examples, as far as the mesh may weight it by them."""
        privacy, recipe = self._genesis.privacy, self._genesis.recipe
        if not recipe.is_exact:
            # Rounded, because two sums that differ by one member reveal its size.
            return Weight(coarse(self._state.shard_tokens))
        own = self._state.weight
        if privacy is not None and not privacy.weighted:
            return Weight(min(1, own.size))
        return own if recipe.exact_arithmetic.weights_state_basis else Weight(own.size)

    def restorable(self) -> tuple[list[int], list[int]]:
        """Return the heights that the run needs on disk, and those that it may use."""
        needed = [*self._restores.heights(), *self._screening.heights()]
        useful = [
            *self._validation.secure.heights(),
            *self._restores.useful_heights(),
            *self._screening.useful_heights(),
        ]
        return needed, useful

    def status(self, *, brief: bool = False) -> StatusReply:
        """Return the node's status; with `brief`, without the lists of peers and signers."""
        return run_status(self._state, brief=brief)

    def status_with_scores(self, *, brief: bool) -> StatusReply:
        """Return the same with the scores that other members collect."""
        reply = self.status(brief=brief)
        reply.scores.extend(self._validation.scores.own_messages())
        reply.masked_score.CopyFrom(self._validation.secure.sum.message)
        return reply

    @asynccontextmanager
    async def recorded(self, trackers: Mapping[str, Tracker]) -> AsyncIterator[None]:
        """Write the run log and feed the trackers meanwhile."""
        async with recorded_run(self._state, self._database.boots, trackers) as recorder:
            self._rows.readers.append(recorder.tell)
            yield

    async def restore(self) -> None:
        """Read the losses, answers and scores of earlier starts."""
        state, database = self._state, self._database
        await state.best.restore(database)
        if self._genesis.budget:
            # Earlier versions chose by the losses.
            await state.best.choose()
        state.questions.restore(await database.get_meta(ANSWERS))
        self._validation.scores.restore(await database.get_meta(STORED))
        self._validation.secure.sum.restore(await database.get_meta(STORED_SUM))
        state.facts.evaluations.update(state.best.own)

    async def run(
        self, trainer: TrainerProcess | None, take_part: Callable[[bool], Awaitable[None]]
    ) -> None:
        """Work until cancelled. Raises UserError if training cannot start.

        Args:
            take_part: Joins the mesh and keeps the membership. It starts once the size of the
                training data is known, and is told whether that size may change.
        """
        state, trains = self._state, self._settings.train.enabled
        async with asyncio.TaskGroup() as group:
            group.create_task(self._validation.run())
            group.create_task(self._validation.secure.run())
            group.create_task(self._screening.run())
            group.create_task(self._restores.run())
            group.create_task(keep_model_card(state, self._observer.card_notes))
            group.create_task(self.publisher.send_keys(trains=trains, length=state.run_tokens))
            size_may_change = False
            if trainer is not None:
                state.shard_tokens = await trainer.shard_tokens()
                if trainer.shares_text:
                    if self._genesis.privacy is not None:
                        raise UserError(SHARED_DATA_CONFLICT)
                    group.create_task(share_text(state, trainer))
                group.create_task(self._train(trainer))
                size_may_change = trainer.shares_text or state.announces_size
            await take_part(size_may_change)

    async def stop(self) -> None:
        """Stop the training process and the evaluation."""
        if self._state.trainer is not None:
            await self._state.trainer.stop()
        await self._evaluation.close()

    async def _train(self, trainer: TrainerProcess) -> None:
        await trainer.started()
        self._state.device = str(trainer.ready["device"])
        self._state.trainer = trainer
        is_disclosed = "status.training.dominant_label" in self._state.disclosed
        if self._genesis.parameters.short_rounds and is_disclosed:
            label = str(trainer.ready.get("dominant_label", ""))
            self._state.dominant_labels[self._state.node_id] = label
        hooks = Hooks(
            tell=self._rows.tell,
            remember=self._database.put_meta,
            begun=partial(self._evaluate_initial_model, trainer),
            ending=partial(self._validation.score_program, trainer),
            failure=partial(await_failure, self._state, self.status),
            stop=partial(vote_to_stop, self._state, self._vote),
        )
        rounds = loop_of(self._genesis)(self._state, self.publisher, trainer, hooks)
        async with asyncio.TaskGroup() as group:
            group.create_task(self.publisher.send_unsent(rounds.may_send_unsent))
            try:
                await rounds.run()
            except TrainingFailed as error:
                # The node keeps relaying and voting; the mesh only loses its data.
                self._state.facts.state = f"failed: {error}"
                log.error("training.failed", why=str(error))

    async def _evaluate_initial_model(self, trainer: TrainerProcess) -> None:
        # Warm-up rounds give an early first checkpoint, which an evaluation would delay.
        if self._state.run_tokens() and not (self._model.tokens or self._model.is_warming_up):
            await self._evaluation.now(trainer, 0, None)

    def on_written(self, found: CertifiedCheckpoint, directory: Path) -> None:
        """Have a new checkpoint on disk scored and screened."""
        # A checkpoint without any training updates equals the initial model.
        if found.height != self._model.height or not found.conditions.tokens:
            return
        self._validation.news()
        self._screening.on_checkpoint(found)
        if (trainer := self._state.trainer) is not None:
            self._evaluation.soon(trainer, found.height, directory)
