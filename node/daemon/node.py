"""Wires the components of one node together.

links ◄──► driver ◄──► member (../member/)
              └───────► worker ──► checkpoints on disk
                           └──────► shared model ◄── round loop ◄── training process
"""

import asyncio
import os
import random
from collections.abc import Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from shoal.aggregation.rules.shrinkage import is_relearning
from shoal.aggregation.sums import member as masking
from shoal.aggregation.weighting.basis import Weight
from shoal.compression.blob import Blob
from shoal.consensus.ledger.changes import Change
from shoal.consensus.ledger.epochs import join_links
from shoal.consensus.replica import Replica
from shoal.gossip.delta import DeltaHeader, DeltaReference
from shoal.gossip.relay.relay_events import Held, LinkDown, LinkUp
from shoal.gossip.terms import Stage
from shoal.node.common.addresses import split_peer
from shoal.node.common.clock import now_ms
from shoal.node.common.counters import LoopLag, Meters
from shoal.node.common.errors import UserError
from shoal.node.common.signals import Watch
from shoal.node.daemon.best_checkpoint import BestCheckpoint
from shoal.node.daemon.disclosed_status import disclosed_status
from shoal.node.daemon.driver import Driver
from shoal.node.daemon.explain_reply import explain_reply
from shoal.node.daemon.extension import Extension
from shoal.node.daemon.mesh_validation import STORED, MeshValidation
from shoal.node.daemon.message_capture import open_capture
from shoal.node.daemon.model_card import keep_model_card
from shoal.node.daemon.neighbour_watch import watch_neighbours
from shoal.node.daemon.node_state import CHECKPOINTS_SHOWN, NodeState
from shoal.node.daemon.peer_selection import PeerSelection, contacts, ledger_version
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.pushing import push
from shoal.node.daemon.questions import ANSWERS, Questions
from shoal.node.daemon.restores import Restores
from shoal.node.daemon.round_facts import RoundFacts
from shoal.node.daemon.rounds.kinds import loop_of
from shoal.node.daemon.rounds.lockstep import limit_s
from shoal.node.daemon.rounds.loop import Hooks
from shoal.node.daemon.run_extension import set_epochs
from shoal.node.daemon.score_sum import STORED_SUM
from shoal.node.daemon.screening import Screening
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.daemon.shared_text import share_text
from shoal.node.daemon.state_log import log_state
from shoal.node.daemon.status import status_reply
from shoal.node.daemon.trainer import TrainerProcess, TrainingFailed
from shoal.node.daemon.until_done import await_failure
from shoal.node.daemon.worker import NodeWorker
from shoal.node.identity.admitted_peers import AdmittedPeers
from shoal.node.identity.identity import Identity
from shoal.node.identity.signed_statements import header_statement
from shoal.node.member.events import Effect, Event
from shoal.node.member.member import Member
from shoal.node.membership.membership import Membership, approval
from shoal.node.membership.submit_operation import Submissions, download_refusal
from shoal.node.network.links import Links
from shoal.node.network.transfer_messages import Contact, Recalled
from shoal.node.replication.archive import open_holdings
from shoal.node.replication.next_checkpoint import CheckpointWriter
from shoal.node.replication.repair import Repair, repair_of_node
from shoal.node.settings.access import is_public
from shoal.node.settings.node_settings import Settings
from shoal.node.settings.parameters_in_force import ParametersInForce
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint, certified
from shoal.node.storage.cut_deltas import check_delta_log
from shoal.node.storage.database import Database
from shoal.node.storage.genesis import Genesis
from shoal.node.storage.served_genesis import ServedGenesis
from shoal.node.telemetry.learning_state import collapsed
from shoal.node.telemetry.run_events import Rows
from shoal.node.telemetry.status_client import ExplainReply, StatusReply
from shoal.training.privacy.settings import SHARED_DATA_CONFLICT, coarse

log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """What a node has read from its directory."""

    identity: Identity
    genesis: Genesis
    tokenizer: dict[str, bytes]
    database: Database
    # The stored consensus state, and the objects rebuilt from it.
    rows: dict[str, bytes]
    replica: Replica
    mesh: ParametersInForce
    model: SharedModel
    facts: RoundFacts


class Node:
    """A running node, except for its listener and signal handling."""

    def __init__(self, settings: Settings, stored: Stored, extension: type[Extension]) -> None:
        identity, genesis = stored.identity, stored.genesis
        database, model = stored.database, stored.model
        self._settings, self._identity, self._genesis = settings, identity, genesis
        self._database, self._replica, self._model = database, stored.replica, model
        self._configured_peers = dict(map(split_peer, settings.node.peers))
        self.mesh_id, self.rows, self.meters = genesis.mesh_id, Rows(), Meters()

        self.member = self._make_member(stored)
        self.links = self._make_links(extension)
        self.state = self._make_state(stored, extension)
        self.extension = extension(self.state)
        self._worker = NodeWorker(
            self.state, database, stored.tokenizer, on_written=self._on_written, tell=self.rows.tell
        )
        self.driver: Driver = Driver(
            self._step,
            worker=self._worker,
            database=database,
            links=self.links,
            meters=self.meters,
            capture=open_capture(settings, database.boots),
        )
        model.on_pending.append(self._on_pending)

        secrets = masking.Masker(
            identity.node_id,
            draw=os.urandom,
            shared_with=identity.shared_with,
            allows=self.extension.observer.allows_sum,
        )
        sender = model.tally.sender(secrets, stored.facts.sequence, self._weight)
        self.publisher = Publisher(
            identity, model, sender, stored.facts, self._worker.certain, self.state.disclosed
        )
        self._submissions = Submissions(stored.replica, stored.mesh, self.driver.submit)
        self._validation = MeshValidation(
            self.state, self.rows.tell, database.put_meta, self._worker.fetch_earlier, identity
        )
        self._evaluation = self._validation.evaluation
        self._screening = Screening(self.state, self._vote)
        self._restores = Restores(self.state, self._vote, self._worker.fetch_earlier)
        self.state.findings = self._screening.shown_findings
        self.state.strikes = self._screening.strikes
        self.state.awaits_verdict = self._screening.holds_end
        self.state.awaits_restore = lambda: (
            self._screening.holds_training() or self._restores.is_awaited()
        )

        size = 4 * genesis.schema.layout.total
        first = settings.node.directory / "genesis" / "anchor.bin"
        self.holdings = open_holdings(settings, anchor_bytes=size, meters=self.meters)
        self.holdings.restorable = lambda: (
            [*self._restores.heights(), *self._screening.heights()],
            [
                *self._validation.secure.heights(),
                *self._restores.useful_heights(),
                *self._screening.useful_heights(),
            ],
        )
        self._tokenizer = stored.tokenizer
        self.genesis = ServedGenesis(genesis, stored.tokenizer, anchor=first, meters=self.meters)

    def _on_pending(self, header: DeltaHeader) -> None:
        if header.sender == self._identity.node_id:
            push(header, self._model, self.state.links)
        self.driver.feed(Held(header))

    def _vote(self, change: Change) -> None:
        operation = approval(self._identity, self.mesh_id, self._replica.validators.epoch, change)
        if self._replica.check(operation) is None:
            self.driver.submit(operation)

    def _excluded(self) -> list[bytes]:
        ledger = self._replica.ledger
        return [*ledger.oversight.suspended, *ledger.evictions()]

    def _collapsed(self) -> dict[int, int]:
        """Return the checkpoints that secure aggregation may have hidden a harmful update in."""
        # A program's own loss may rise by any factor while that of all members falls.
        if not self._genesis.is_secure or self._genesis.budget or self._settings.train.program:
            return {}
        start, first = self.state.run_span().start, self._model.terms.restored.height
        # A copy, since another thread calls this.
        stage = {each.height for each in [*self.state.checkpoints.values()] if each.tokens > start}
        own = self.state.best.own.items()
        return collapsed({height: loss for height, loss in own if first <= height in stage})

    def _weight(self) -> Weight:
        """Return this node's number of examples, as far as the mesh may weight it by them."""
        privacy, recipe = self._genesis.privacy, self._genesis.recipe
        if not recipe.is_exact:
            # Rounded, because two sums that differ by one member reveal its size.
            return Weight(coarse(self.state.shard_tokens))
        own = self.state.weight
        if privacy is not None and not privacy.weighted:
            return Weight(min(1, own.size))
        return own if recipe.arithmetic > 1 else Weight(own.size)

    def _step(self, now: float, event: Event) -> list[Effect]:
        effects = self.member.step(now, event)
        # Decisions, restored snapshots and new epochs all take effect in a step.
        self.state.ledger_changed.update(ledger_version(self._replica))
        return effects

    def _make_member(self, stored: Stored) -> Member:
        return Member(
            self._settings,
            self._identity,
            replica=self._replica,
            rows=stored.rows,
            boot=self._database.boots,
            model=self._model,
            training=self,
            is_private=self._genesis.privacy is not None,
            rng=random.Random(),
        )

    def _make_links(self, extension: type[Extension]) -> Links:
        addresses = self._settings.node
        selection = PeerSelection(
            self._replica, me=self._identity.node_id, told=self._configured_peers
        )
        return Links(
            identity=self._identity,
            mesh_id=self.mesh_id,
            address=addresses.advertised,
            listen=addresses.listen,
            validators=lambda: self._replica.validators.keys,
            join_address=addresses.join_advertised,
            proxy=addresses.http_proxy,
            meters=self.meters,
            boot=self._database.boots,
            seen_votes=self.member.voting.seen_votes,
            admitted=AdmittedPeers(self._identity, selection.admitted),
            on_up=lambda peer: self.driver.feed(LinkUp(peer)),
            on_down=lambda peer: self.driver.feed(LinkDown(peer)),
            on_message=lambda peer, message: self.driver.received(peer, message),
            load_delta=self.delta_blob,
            uses_relays=extension.uses_relays,
        )

    def _make_state(self, stored: Stored, extension: type[Extension]) -> NodeState:
        settings, me = self._settings, self._identity.node_id

        def stage() -> Stage:
            return self._model.terms.stage or Stage()

        best = BestCheckpoint(
            me=me,
            directory=settings.node.directory,
            remember=self._database.put_meta,
            measures_all=lambda: self.state.run_tokens() > 0 and not settings.train.program,
            changed_after=lambda: stage().changed_after,
            # A node's own losses would favour a model that leans toward its own data, and epsilon
            # does not cover a choice that depends on them.
            takes_newest=lambda: stored.genesis.privacy is not None,
            is_relearning=lambda: is_relearning(self._model.terms, self.state.run_tokens()),
            restored_at=lambda: self._model.terms.restored.height,
            ignored=self._excluded,
            collapsed=self._collapsed,
            by_programs=stored.genesis.workload.needs_program,
        )
        return NodeState(
            settings=settings,
            genesis=self._genesis,
            mesh=stored.mesh,
            node_id=me,
            meters=self.meters,
            lag=LoopLag(),
            links=self.links,
            model=self._model,
            member=self.member,
            inbox=lambda: self.driver.waiting,
            facts=stored.facts,
            best=best,
            questions=Questions(self._database.put_meta),
            owns_identity=extension.owns_identity,
            applicants=lambda: self._submissions.applicants(now_ms()),
        )

    def _make_repair(self) -> Repair:
        largest = self._model.rule.frame_bytes_max()
        archive = self._settings.node.directory / "archive"
        of_mesh = self.state.genesis, self._tokenizer, self._worker.certificates
        return repair_of_node(
            complete=lambda part: CheckpointWriter(archive, *of_mesh).write_fetched(part),
            me=self._identity.node_id,
            holdings=self.holdings,
            database=self._database,
            meters=self.meters,
            links=self.links,
            replica=self._replica,
            model=self._model,
            certify=self._worker.certificates.check,
            check_delta_log=partial(check_delta_log, frame_bytes_max=largest),
            settings=self._settings.retention,
            detection=self.member.liveness,
        )

    # --- what the member reads (views.Training) ---------------------------------------------------

    @property
    def sequence(self) -> int:
        return self.state.facts.sequence

    @property
    def round_s(self) -> float:
        facts = self.state.facts
        if self.state.awaits_program:
            return 0.0
        if facts.awaited:
            # Otherwise each wait would count as a pause in training, and get a checkpoint.
            return asyncio.get_running_loop().time() - facts.ordered_at
        # The first round lasts at least as long as it has so far. Without this estimate, each first
        # delta of a slow model would follow a pause, and get a checkpoint of its own.
        so_far = asyncio.get_running_loop().time() - facts.began_at if self.is_busy else 0.0
        return facts.round_seconds or so_far

    @property
    def last_round_s(self) -> float:
        return self.state.facts.round_seconds

    @property
    def is_guarded(self) -> bool:
        return self.extension.observer.guards_sums

    @property
    def stopped_members(self) -> frozenset[bytes]:
        state = self.state
        is_idle = state.has_stopped_training or state.awaits_program
        return frozenset(filter(state.has_stopped.get, state.has_stopped)) | (
            {state.node_id} if is_idle else frozenset()
        )

    @property
    def has_budget(self) -> bool:
        return self._genesis.budget is not None

    @property
    def slow_wait_s(self) -> float:
        return self._settings.train.slow_wait_s

    @property
    def lockstep_wait_s(self) -> float:
        return limit_s(self._settings.train, "slow_wait_s") if self._genesis.is_full_batch else 0.0

    @property
    def is_busy(self) -> bool:
        # With secure aggregation, each round waits for the others' updates and keys.
        return self.state.facts.state == "training" and self._model.rule.is_open

    # --- running --------------------------------------------------------------------------------

    async def run(self, trainer: TrainerProcess | None) -> None:
        """Run until cancelled. Raises UserError if training cannot start; other errors are bugs."""
        await self.state.best.restore(self._database)
        if self._genesis.budget:
            # Earlier versions chose by the losses.
            await self.state.best.choose()
        self.state.questions.restore(await self._database.get_meta(ANSWERS))
        self._validation.scores.restore(await self._database.get_meta(STORED))
        self._validation.secure.sum.restore(await self._database.get_meta(STORED_SUM))
        self.state.facts.evaluations.update(self.state.best.own)
        height = self._model.height
        recent = await self._database.cuts(height - CHECKPOINTS_SHOWN + 1, height)
        for _, operation, certificate in recent:
            found = certified(operation, certificate, self._replica.epochs)
            self.state.remember(found, materialised=True)
        coroutines: list[Coroutine[Any, Any, None]] = [
            self.state.lag.run(),
            self.links.admitted.run(self.state.ledger_changed),
            self.links.tunnels.run(self.links.changed, self.state.ledger_changed),
            self.driver.run(),
            self._make_repair().run(
                self.state.checkpoint_written, self.state.ledger_changed, self.links.changed
            ),
            self._validation.run(),
            self._validation.secure.run(),
            self._screening.run(),
            self._restores.run(),
            keep_model_card(self.state, self.extension.observer.card_notes),
            self._join_and_train(trainer),
            self.publisher.send_keys(
                trains=self._settings.train.enabled, length=self.state.run_tokens
            ),
            watch_neighbours(self.state),
            self._submissions.share_applicants(self.links),
            log_state(self.status),
            self.extension.run(),
        ]
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)

    async def set_epochs(self, epochs: float) -> None:
        """Return once the run has this many epochs; raises UserError if it has no end."""
        await set_epochs(self.state, self._identity, self.submit, epochs)

    async def stop(self) -> None:
        """Stop all background work. The database may be closed afterwards."""
        await self.driver.close()
        await self.links.close()
        if self.state.trainer is not None:
            await self.state.trainer.stop()
        await self._evaluation.close()
        await self._model.deltas.flush()

    async def _join_and_train(self, trainer: TrainerProcess | None) -> None:
        """Join the mesh once the size of the training data is known, and train."""
        async with asyncio.TaskGroup() as group:
            if trainer is not None:
                self.state.shard_tokens = await trainer.shard_tokens()
                if trainer.shares_text:
                    if self._genesis.privacy is not None:
                        raise UserError(SHARED_DATA_CONFLICT)
                    group.create_task(share_text(self.state, trainer))
                group.create_task(self._train(trainer))
            is_variable = trainer is not None and (trainer.shares_text or self.state.announces_size)
            membership = Membership(
                settings=self._settings,
                identity=self._identity,
                genesis=self._genesis,
                links=self.links,
                replica=self._replica,
                height=lambda: self._model.height,
                shard_tokens=lambda: (
                    self._genesis.public_size(self._identity.node_id)
                    if self._genesis.privacy
                    else self.state.shard_tokens
                ),
                size_may_change=is_variable,
                submit=self.driver.submit,
                certain=self._worker.certain,
                changes=Watch(
                    self.state.ledger_changed, self.links.changed, self.links.boots.refused
                ),
                on_waiting=self._await_approval,
            )
            group.create_task(membership.run())

    def _await_approval(self, why: str) -> None:
        if self.state.facts.approval != why:
            self.state.facts.approval = why
            log.warning("join.waiting", why=why)

    async def _train(self, trainer: TrainerProcess) -> None:
        await trainer.started()
        self.state.device = str(trainer.ready["device"])
        self.state.trainer = trainer
        is_disclosed = "status.training.dominant_label" in self.state.disclosed
        if self._genesis.parameters.short_rounds and is_disclosed:
            label = str(trainer.ready.get("dominant_label", ""))
            self.state.dominant_labels[self.state.node_id] = label
        hooks = Hooks(
            tell=self.rows.tell,
            remember=self._database.put_meta,
            begun=partial(self._evaluate_initial_model, trainer),
            ending=partial(self._validation.score_program, trainer),
            failure=partial(await_failure, self.state, self.status),
        )
        rounds = loop_of(self._genesis)(self.state, self.publisher, trainer, hooks)
        async with asyncio.TaskGroup() as group:
            group.create_task(self.publisher.send_unsent(rounds.may_send_unsent))
            try:
                await rounds.run()
            except TrainingFailed as error:
                # The node keeps relaying and voting; the mesh only loses its data.
                self.state.facts.state = f"failed: {error}"
                log.error("training.failed", why=str(error))

    async def _evaluate_initial_model(self, trainer: TrainerProcess) -> None:
        # Warm-up rounds give an early first checkpoint, which an evaluation would delay.
        if self.state.run_tokens() and not (self._model.tokens or self._model.is_warming_up):
            await self._evaluation.now(trainer, 0, None)

    def _on_written(self, found: CertifiedCheckpoint, directory: Path) -> None:
        self.state.checkpoint_written.notify()
        # A checkpoint without any training updates equals the initial model.
        if found.height != self._model.height or not found.terms.tokens:
            return
        self._validation.news()
        self._screening.on_checkpoint(found)
        if (trainer := self.state.trainer) is not None:
            self._evaluation.soon(trainer, found.height, directory)

    # --- what others ask for (server.Backend) -----------------------------------------------------

    async def delta_blob(self, member: bytes, sequence: int, delta_id: bytes) -> Blob | None:
        """Return a stored delta or a slice, or None."""
        return await self._model.blob(DeltaReference(member, sequence, delta_id))

    async def recall(self, member: bytes) -> Recalled:
        """Return the newest messages signed by this member that this node holds."""
        delta = await self._model.deltas.newest_header(member)
        return Recalled(
            votes=self.member.voting.seen_votes.of(member),
            delta=header_statement(delta) if delta else b"",
            boot=self.links.boots.newest(member),
        )

    @property
    def best_height(self) -> int:
        """The members' best checkpoint; 0 if this node does not disclose it."""
        return (self.state.best.height or 0) if "status.best_height" in self.state.disclosed else 0

    def contacts(self) -> list[Contact]:
        """Return the members that joining nodes can be referred to."""
        return contacts(self._identity.node_id, self._settings.node, self.links)

    def epochs(self) -> bytes:
        """Return the chain of epochs as far as this node knows it."""
        chain = self._replica.epochs
        return join_links(chain.links(chain.last))

    async def submit(self, operation: bytes) -> str:
        """Submit a signed operation to the validators; returns "" or the reason for refusal."""
        return self._submissions.submit(operation, now_ms())

    def download_refusal(self, invitation: bytes, *, with_deltas: bool) -> str:
        """Return why the bearer of an invitation may not use the join port, or ""."""
        replica, is_closed = self._replica, not is_public(self._genesis.access)
        if not (is_closed or with_deltas):
            return ""
        return download_refusal(
            invitation, replica.ledger, replica.epochs, now_ms(), is_closed=is_closed
        )

    def address_of(self, member: bytes) -> str:
        """Return a member's address in the ledger, or "" if there is none."""
        found = self._replica.ledger.members.get(member)
        return found.address if found is not None else ""

    def status(self) -> StatusReply:
        """Return the full status of this node."""
        return status_reply(self.state)

    def status_for_others(self, *, brief: bool = False) -> StatusReply:
        """Return the part of the status that this node discloses."""
        reply = status_reply(self.state, brief=brief)
        reply.scores.extend(self._validation.scores.own_messages())
        reply.masked_score.CopyFrom(self._validation.secure.sum.message)
        return disclosed_status(reply, self.state.disclosed)

    def brief_status(self) -> StatusReply:
        """Return the same without the lists that grow with the mesh."""
        return self.status_for_others(brief=True)

    def explain(self, number: int) -> ExplainReply:
        """Explain how the checkpoint of a round was produced."""
        return explain_reply(self.member.cut_history, self._replica.ledger.members, number)
