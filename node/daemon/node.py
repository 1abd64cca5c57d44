"""One node's parts, wired together: who hears of what.

links ──► gossip driver ──► shared model ◄── round loop ◄── training process
  └─────► consensus driver ◄──► checkpointer ──► checkpoints on disk
"""

import asyncio
import os
from collections.abc import Coroutine, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from shoal.consensus.attest import Attestor, AttestorConfig
from shoal.consensus.ledger.epochs import join_links
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.members import Member
from shoal.consensus.pbft.state import Config
from shoal.consensus.recall import Heard, Recall
from shoal.consensus.replica import Replica
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES
from shoal.gossip.liveness.messages import Message
from shoal.gossip.masking import member as masking
from shoal.gossip.rule.senders import sender_of
from shoal.node.common.addresses import split_peer
from shoal.node.common.clock import now_ms
from shoal.node.common.counters import LoopLag, Meters
from shoal.node.common.errors import PeerError, UserError
from shoal.node.daemon.best_checkpoint import FOUND, BestCheckpoint
from shoal.node.daemon.checkpointer import APPLIED, Checkpointer
from shoal.node.daemon.consensus_driver import ConsensusDriver, Duties, Inbox
from shoal.node.daemon.cut_history import CutHistory
from shoal.node.daemon.cut_timing import deadline_s
from shoal.node.daemon.cut_trigger import watch_for_cuts
from shoal.node.daemon.dialling import keep_dialling
from shoal.node.daemon.evaluation import Evaluation
from shoal.node.daemon.explain_reply import ExplainReply, explain_reply
from shoal.node.daemon.gossip_driver import GossipDriver, relay_settings
from shoal.node.daemon.liveness_driver import detection_of_node
from shoal.node.daemon.message_capture import open_capture
from shoal.node.daemon.neighbour_watch import watch_neighbours
from shoal.node.daemon.peer_selection import PeerSelection, contacts
from shoal.node.daemon.questions import ANSWERS, Questions
from shoal.node.daemon.recall_driver import RecallDriver
from shoal.node.daemon.round import Publisher, RoundFacts, RoundLoop
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.daemon.shared_text import share_text
from shoal.node.daemon.spot_checks import SpotChecks
from shoal.node.daemon.state_log import log_state
from shoal.node.daemon.status import (
    CHECKPOINTS_SHOWN,
    NodeState,
    StatusReply,
    status_reply,
    without_private_facts,
    without_text,
)
from shoal.node.daemon.trainer import TrainerProcess, TrainingFailed
from shoal.node.identity.admitted_peers import AdmittedPeers
from shoal.node.identity.identity import Identity, verify
from shoal.node.identity.signed_statements import header_statement, statement_reader
from shoal.node.membership.membership import Membership
from shoal.node.membership.submit_operation import Submissions, may_follow
from shoal.node.network.link_messages import (
    Announced,
    ConsensusMessages,
    LinkMessage,
    SummaryMessage,
)
from shoal.node.network.links import Links
from shoal.node.network.transfer_messages import Contact, Recalled
from shoal.node.replication.archive import open_holdings, retention_of
from shoal.node.replication.repair import repair_of_node
from shoal.node.settings.node_settings import Settings
from shoal.node.settings.parameters_in_force import ParametersInForce
from shoal.node.storage.certified_checkpoint import CertificateCache, CertifiedCheckpoint, certified
from shoal.node.storage.checkpoints import CheckpointStore
from shoal.node.storage.cut_deltas import check_delta_log
from shoal.node.storage.database import Database
from shoal.node.storage.genesis import Genesis
from shoal.node.storage.served_genesis import ServedGenesis
from shoal.node.telemetry.run_events import Rows
from shoal.training.privacy.privacy import SHARD_TOKENS
from shoal.training.shared_text import PRIVATE

log = structlog.get_logger()


class Node:
    """Everything of one running node but its listener and its signals."""

    def __init__(
        self,
        *,
        settings: Settings,
        identity: Identity,
        genesis: Genesis,
        tokenizer: dict[str, bytes],
        database: Database,
        rows: dict[str, bytes],
        replica: Replica,
        mesh: ParametersInForce,
        model: SharedModel,
        sequence: int,
        spent: Mapping[str, Any],
    ) -> None:
        """rows: what consensus has stored; sequence: of this node's last delta; spent: what privacy
        has cost, {} at first."""
        me, boot = identity.node_id, database.boots
        self.mesh_id = genesis.mesh_id
        self._settings = settings
        self._identity = identity
        self._genesis = genesis
        self._database = database
        self._replica = replica
        self._model = model
        self._told = dict(map(split_peer, settings.node.peers))
        self._trainer: TrainerProcess | None = None
        # Every round and checkpoint.
        self.rows = Rows()
        self.meters = Meters()
        facts = RoundFacts(
            sequence=sequence,
            epsilon=spent.get("epsilon", 0.0),
            steps_left=spent.get("steps_left", genesis.budget.steps if genesis.budget else 0),
        )

        layout = genesis.schema.layout
        self.holdings = open_holdings(settings, anchor_bytes=4 * layout.total, meters=self.meters)
        first_anchor = settings.node.directory / "genesis" / "anchor.bin"
        self.genesis = ServedGenesis(genesis, tokenizer, anchor=first_anchor, meters=self.meters)

        inbox = Inbox(replica, self.meters)
        self._heard = heard = Heard(rows)
        self._submissions = Submissions(replica, mesh, inbox.submit)
        self.links = Links(
            identity=identity,
            mesh_id=self.mesh_id,
            address=settings.node.advertised,
            listen=settings.node.listen,
            validators=lambda: replica.validators.keys,
            join_address=settings.node.join_advertised,
            meters=self.meters,
            boot=boot,
            heard=heard,
            admitted=AdmittedPeers(
                identity, PeerSelection(replica, me=me, told=self._told).admitted
            ),
            on_up=self._on_up,
            on_down=self._on_down,
            on_message=self._on_message,
        )
        self._gossip = GossipDriver(
            model=model,
            links=self.links,
            meters=self.meters,
            settings=relay_settings(settings.gossip),
            on_evidence=inbox.submit,
        )
        certificates = CertificateCache(genesis)
        self._checkpointer = Checkpointer(
            me=me,
            genesis=genesis,
            certifier=certificates,
            mesh=mesh.now,
            replica=replica,
            model=model,
            gossip=self._gossip,
            links=self.links,
            meters=self.meters,
            database=database,
            store=CheckpointStore(settings.node.directory / "checkpoints"),
            retention=retention_of(settings),
            tokenizer=tokenizer,
            on_certified=self._on_certified,
            tell=self.rows.tell,
        )
        self._consensus = ConsensusDriver(
            inbox=inbox,
            attestor=_attestor(settings, identity, replica, rows, layout.total),
            database=database,
            links=self.links,
            meters=self.meters,
            me=me,
            duties=Duties(
                decided=self._checkpointer.decided,
                restored=self._checkpointer.restored,
                propose=self._checkpointer.propose,
                check=self._checkpointer.check,
                submitted=self._checkpointer.submitted,
            ),
            heard=heard,
            capture=open_capture(settings, boot),
        )
        self._recall = RecallDriver(
            identity=identity,
            mesh_id=self.mesh_id,
            memory=Recall(me, replica, rows, verify),
            replica=replica,
            links=self.links,
            database=database,
            facts=facts,
            is_private=genesis.privacy is not None,
            settled=lambda: model.index.settled.floor(me),
            consensus=self._consensus,
        )
        self._detection = detection_of_node(
            identity=identity,
            boot=boot,
            patience=settings.gossip.patience,
            links=self.links,
            replica=replica,
            gossip=self._gossip,
        )
        self._repair = repair_of_node(
            me=me,
            holdings=self.holdings,
            database=database,
            meters=self.meters,
            links=self.links,
            replica=replica,
            model=model,
            certify=certificates.check,
            check_delta_log=partial(check_delta_log, frame_bytes_max=model.rule.frame_bytes_max()),
            settings=settings.retention,
            detection=self._detection,
        )
        secrets = masking.Member(me, draw=os.urandom, shared_with=identity.shared_with)
        sender = sender_of(model.tally, secrets, sequence)
        self.publisher = Publisher(identity, model, sender, facts, self._recall.certain)
        self._spot_checks = SpotChecks(identity, model, mesh, self._consensus)
        self._best = BestCheckpoint(
            me=me,
            directory=settings.node.directory,
            links=self.links,
            remember=database.put_meta,
            may_ask=genesis.privacy is None,
            measures_all=lambda: self.state.run_tokens() > 0 and not settings.train.program,
        )
        self._questions = Questions(database.put_meta)
        self._evaluation = Evaluation(
            facts,
            self.rows.tell,
            found=self._best.found,
            rests=lambda: not self.state.run_tokens(),
            questions=self._questions,
        )
        self.state = NodeState(
            settings=settings,
            genesis=genesis,
            mesh=mesh,
            node_id=me,
            meters=self.meters,
            lag=LoopLag(),
            links=self.links,
            model=model,
            consensus=self._consensus,
            gossip=self._gossip,
            detection=self._detection,
            cut_history=CutHistory(self._detection.states),
            strikes=self._spot_checks.strikes,
            facts=facts,
            best=self._best,
            questions=self._questions,
        )

    def _on_up(self, peer: bytes) -> None:
        self._detection.link_up(peer)
        self._gossip.link_up(peer)
        self._consensus.linked(peer)

    def _on_down(self, peer: bytes) -> None:
        self._detection.link_down(peer)
        self._gossip.link_down(peer)

    # --- running --------------------------------------------------------------------------------

    async def run(self, trainer: TrainerProcess | None) -> None:
        """Work until cancelled. Raises UserError where training cannot start; all else is ours."""
        applied = await self._database.get_meta(APPLIED)
        self._best.restore(await self._database.get_meta(FOUND))
        self._questions.restore(await self._database.get_meta(ANSWERS))
        self.state.facts.evaluations.update(self._best.own)
        height = self._model.height
        shown = await self._database.cuts(height - CHECKPOINTS_SHOWN + 1, height)
        for _, operation, certificate in shown:
            found = certified(operation, certificate, self._replica.epochs)
            self.state.remember(found, materialised=True)
        self._checkpointer.follow(self._replica.ledger.height)
        self._consensus.start(int.from_bytes(applied, "big") if applied else 0)
        works: list[Coroutine[Any, Any, None]] = [
            self.state.lag.run(),
            self.links.admitted.run(),
            self.links.doors.run(),
            self._gossip.run(),
            self._consensus.run(),
            self._recall.run(),
            self._checkpointer.run(),
            self._repair.run(),
            self._best.run(),
            watch_for_cuts(
                model=self._model,
                consensus=self._consensus,
                round_s=lambda: (
                    0.0 if self.state.awaits_program else self.state.facts.round_seconds
                ),
                cut_history=self.state.cut_history,
                away=lambda: self._detection.dead,
                length=self.state.run_tokens,
            ),
            self._detection.run(),
            keep_dialling(
                self.links,
                self._replica,
                self._detection,
                me=self._identity.node_id,
                degree=self._settings.gossip.degree,
                told=self._told,
            ),
            self._take_part(trainer),
            self.publisher.send_keys(trains=self._settings.train.enabled),
            watch_neighbours(self.state),
            log_state(self.status),
        ]
        async with asyncio.TaskGroup() as group:
            for work in works:
                group.create_task(work)

    async def stop(self) -> None:
        """End all that runs beside; after this the database may close."""
        await self._consensus.close()
        await self.links.close()
        await self._gossip.close()
        if self._trainer is not None:
            await self._trainer.stop()
        await self._evaluation.close()

    async def _take_part(self, trainer: TrainerProcess | None) -> None:
        """Join once it is known how much text there is to train on, and train."""
        async with asyncio.TaskGroup() as group:
            if trainer is not None:
                self.state.shard_tokens = await trainer.shard_tokens()
                if trainer.shares_text:
                    if self._genesis.privacy is not None:
                        raise UserError(PRIVATE)
                    group.create_task(share_text(self.state, trainer))
                group.create_task(self._train(trainer))
            membership = Membership(
                settings=self._settings,
                identity=self._identity,
                genesis=self._genesis,
                links=self.links,
                replica=self._replica,
                height=lambda: self._model.height,
                shard_tokens=lambda: (
                    SHARD_TOKENS if self._genesis.privacy else self.state.shard_tokens
                ),
                shares_text=trainer is not None and trainer.shares_text,
                submit=self._consensus.submit,
                certain=self._recall.certain,
            )
            group.create_task(membership.run())

    async def _train(self, trainer: TrainerProcess) -> None:
        await trainer.started()
        self.state.device = str(trainer.ready["device"])
        self.state.trainer = trainer
        self._trainer = trainer
        rounds = RoundLoop(
            publisher=self.publisher,
            trainer=trainer,
            train=self._settings.train,
            directory=self._settings.node.directory,
            tell=self.rows.tell,
            privacy=self._genesis.budget,
            remember=self._database.put_meta,
            length=self.state.run_tokens,
            begun=partial(self._measure_before, trainer),
        )
        try:
            await rounds.run()
        except TrainingFailed as error:
            # The node goes on relaying and voting: its shard is missing, its vote is not.
            self.state.facts.state = f"failed: {error}"
            log.error("training.failed", why=str(error))

    async def _measure_before(self, trainer: TrainerProcess) -> None:
        if self.state.run_tokens() and not self._model.tokens:
            await self._evaluation.before(trainer)

    # --- what happens ---------------------------------------------------------------------------

    def _on_message(self, peer: bytes, message: LinkMessage) -> None:
        match message:
            case ConsensusMessages(messages):
                for data in messages:
                    self._consensus.received(peer, data)
            case Message():
                self._detection.received(peer, message)
            case Announced() | SummaryMessage():
                self._gossip.received(peer, message)
            case _:
                raise PeerError("malformed-message", "a handshake frame after the handshake")

    def _on_certified(self, found: CertifiedCheckpoint, directory: Path | None) -> None:
        """directory: of the checkpoint, once it is on the disk."""
        self.state.remember(found, materialised=directory is not None)
        # One without any learned delta is the model as it was.
        is_news = found.height == self._model.height and found.terms.tokens > 0
        if directory is not None and is_news:
            self._best.news()
        if directory is not None and is_news and self._trainer is not None:
            # A vote that depends on private text would say something about it.
            private = self._genesis.privacy is not None
            check = None if private else self._spot_checks.of(self._trainer, found)
            self._evaluation.soon(self._trainer, found.height, directory, check)

    # --- what others ask for (server.Backend) -----------------------------------------------------

    async def delta_blob(self, member: bytes, sequence: int, delta_id: bytes) -> bytes | None:
        """Return a delta that is held, or None."""
        return await self._database.get_delta(member, sequence, delta_id)

    async def recall(self, member: bytes) -> Recalled:
        """Return what is held here that this member has signed."""
        delta = await self._database.newest_delta(member, BLOB_OVERHEAD_BYTES)
        return Recalled(
            votes=self._heard.of(member),
            delta=header_statement(delta) if delta else b"",
            boot=self.links.boots.newest(member),
        )

    @property
    def best_height(self) -> int:
        """The checkpoint that the members found best; with privacy that depends on private text."""
        return 0 if self._genesis.privacy is not None else self._best.height or 0

    def contacts(self) -> list[Contact]:
        """Return the members that this node can tell newcomers of."""
        return contacts(self._identity.node_id, self._settings.node, self.links)

    def epochs(self) -> bytes:
        """Return the chain of epochs as far as this node knows it."""
        chain = self._replica.epochs
        return join_links(chain.links(chain.last))

    async def submit(self, operation: bytes) -> str:
        """Hand a signed operation to the validators; returns "" or why not."""
        return self._submissions.submit(operation, now_ms())

    def may_follow(self, invitation: bytes) -> bool:
        """Whether a member's invitation lets its bearer have the deltas of committed cuts."""
        return may_follow(invitation, self._replica.ledger, self._replica.epochs, now_ms())

    def address_of(self, member: bytes) -> str:
        """Return the address that the ledger has for a member, "" where it has none."""
        found = self._replica.ledger.members.get(member)
        return found.address if found is not None else ""

    def status(self) -> StatusReply:
        """Return everything that there is to know about this node."""
        return status_reply(self.state)

    def status_for_others(self) -> StatusReply:
        """Return the same without this node's text, and without what follows from private text."""
        reply = without_text(self.status())
        return reply if self._genesis.privacy is None else without_private_facts(reply)

    def explain(self, number: int) -> ExplainReply:
        """Return how the checkpoint of a round came about."""
        return explain_reply(self.state.cut_history, self._replica.ledger.members, number)


def restore_replica(
    settings: Settings, identity: Identity, genesis: Genesis, rows: Mapping[str, bytes]
) -> Replica:
    """Return this node's replica of the ledger, as far as its stored rows go. It does not vote
    before ConsensusDriver.begin_voting."""
    founders = [
        (f.node_id, Member(f.address, f.shard_tokens, f.share_permille)) for f in genesis.founders
    ]
    return Replica.restore(
        Config(
            me=identity.node_id,
            timeout_ms=int(settings.consensus.base_timeout_s * 1000),
            observes=True,
            read_statement=statement_reader(genesis.mesh_id),
        ),
        Ledger.genesis(genesis.mesh_id, founders, genesis.validators),
        rows,
        sign=identity.sign,
        verify=verify,
    )


def _attestor(
    settings: Settings,
    identity: Identity,
    replica: Replica,
    rows: Mapping[str, bytes],
    size: int,
) -> Attestor:
    attempt_s = deadline_s(settings.consensus.candidate_timeout_s, size)
    config = AttestorConfig(
        validators=replica.validators,
        me=identity.node_id,
        attempt_ms=int(attempt_s * 1000),
        observes=True,
    )
    return Attestor(config, rows, sign=identity.sign, verify=verify)
