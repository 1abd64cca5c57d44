"""Wires together what every member has: links, consensus, membership and storage.

links ◄──► driver ◄──► member (../member/)
              └───────► worker ──► checkpoints on disk
                           └──────► shared model ◄── training run, if the mesh has one
"""

import asyncio
import random
from collections.abc import Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import structlog

from shoal.compression.blob import Blob
from shoal.consensus.ledger.changes import Change
from shoal.consensus.ledger.epochs import join_links
from shoal.consensus.replica import Replica
from shoal.gossip.delta import DeltaHeader, DeltaReference
from shoal.gossip.relay.relay_events import Held, LinkDown, LinkUp
from shoal.node.common.addresses import split_peer
from shoal.node.common.clock import now_ms
from shoal.node.common.counters import LoopLag, Meters
from shoal.node.common.signals import Watch
from shoal.node.daemon.disclosed_status import disclosed_status
from shoal.node.daemon.driver import Driver
from shoal.node.daemon.explain_reply import explain_reply
from shoal.node.daemon.extension import Extension
from shoal.node.daemon.message_capture import open_capture
from shoal.node.daemon.neighbour_watch import watch_neighbours
from shoal.node.daemon.node_state import CHECKPOINTS_SHOWN, NodeState
from shoal.node.daemon.peer_selection import PeerSelection, contacts, ledger_version
from shoal.node.daemon.pushing import push
from shoal.node.daemon.round_facts import RoundFacts
from shoal.node.daemon.run_epochs import set_epochs
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.daemon.state_log import log_state
from shoal.node.daemon.status import member_status
from shoal.node.daemon.trainer import TrainerProcess
from shoal.node.daemon.training_run import TrainingRun
from shoal.node.daemon.training_view import TrainingView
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
from shoal.node.telemetry.run_events import Rows
from shoal.node.telemetry.status_client import ExplainReply, StatusReply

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

        self.training_view = TrainingView(lambda: self.state)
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

        self._submissions = Submissions(stored.replica, stored.mesh, self.driver.submit)
        size = 4 * genesis.schema.layout.total
        first = settings.node.directory / "genesis" / "anchor.bin"
        self.holdings = open_holdings(settings, anchor_bytes=size, meters=self.meters)
        self._tokenizer = stored.tokenizer
        self.genesis = ServedGenesis(genesis, stored.tokenizer, anchor=first, meters=self.meters)

        self.training_run = self._make_run() if genesis.has_run else None

    def _on_pending(self, header: DeltaHeader) -> None:
        if header.sender == self._identity.node_id:
            push(header, self._model, self.state.links)
        self.driver.feed(Held(header))

    def _vote(self, change: Change) -> None:
        operation = approval(self._identity, self.mesh_id, self._replica.validators.epoch, change)
        if self._replica.check(operation) is None:
            self.driver.submit(operation)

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
            training=self.training_view,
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
        return NodeState(
            settings=self._settings,
            genesis=self._genesis,
            mesh=stored.mesh,
            node_id=self._identity.node_id,
            meters=self.meters,
            lag=LoopLag(),
            links=self.links,
            model=self._model,
            member=self.member,
            inbox=lambda: self.driver.waiting,
            facts=stored.facts,
            owns_identity=extension.owns_identity,
            applicants=lambda: self._submissions.applicants(now_ms()),
        )

    def _make_run(self) -> TrainingRun:
        run = TrainingRun(
            self.state,
            identity=self._identity,
            database=self._database,
            worker=self._worker,
            rows=self.rows,
            vote=self._vote,
            observer=self.extension.observer,
        )
        self.holdings.restorable = run.restorable
        return run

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

    # --- running --------------------------------------------------------------------------------

    async def run(self, trainer: TrainerProcess | None) -> None:
        """Run until cancelled. Raises UserError if training cannot start; other errors are bugs."""
        if (run := self.training_run) is not None:
            await run.restore()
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
            run.run(trainer, self._take_part) if run else self._take_part(),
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
        if self.training_run is not None:
            await self.training_run.stop()
        await self._model.deltas.flush()

    async def _take_part(self, size_may_change: bool = False) -> None:
        """Join the mesh, and keep this node's record in the ledger up to date."""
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
            size_may_change=size_may_change,
            submit=self.driver.submit,
            certain=self._worker.certain,
            changes=Watch(self.state.ledger_changed, self.links.changed, self.links.boots.refused),
            on_waiting=self._await_approval,
        )
        await membership.run()

    def _await_approval(self, why: str) -> None:
        if self.state.facts.approval != why:
            self.state.facts.approval = why
            log.warning("join.waiting", why=why)

    def _on_written(self, found: CertifiedCheckpoint, directory: Path) -> None:
        self.state.checkpoint_written.notify()
        if self.training_run is not None:
            self.training_run.on_written(found, directory)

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
        if self.training_run is None or "status.best_height" not in self.state.disclosed:
            return 0
        return self.state.best.height or 0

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
        return self.training_run.status() if self.training_run else member_status(self.state)

    def status_for_others(self, *, brief: bool = False) -> StatusReply:
        """Return the part of the status that this node discloses."""
        run = self.training_run
        reply = (
            run.status_with_scores(brief=brief) if run else member_status(self.state, brief=brief)
        )
        return disclosed_status(reply, self.state.disclosed)

    def brief_status(self) -> StatusReply:
        """Return the same without the lists that grow with the mesh."""
        return self.status_for_others(brief=True)

    def explain(self, number: int) -> ExplainReply:
        """Explain how the checkpoint of a round was produced."""
        return explain_reply(self.member.cut_history, self._replica.ledger.members, number)
