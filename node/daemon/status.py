"""Builds the part of a StatusReply that every member has; run_status.py adds the rest.

Reads only and never waits, since it runs on the event loop.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import asdict
from statistics import median

import psutil

from shoal import __version__
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.compression.layout import CHUNK
from shoal.consensus.ledger.records import Join
from shoal.consensus.quorum import quorum
from shoal.gossip.delta import COUNTER_MAX
from shoal.gossip.liveness.messages import Opinion
from shoal.node.common.owner import mode_warnings
from shoal.node.daemon import harm_status
from shoal.node.daemon.node_state import NodeState
from shoal.node.identity.key_backup import backup_warnings
from shoal.node.member.liveness import why
from shoal.node.membership.membership import AWAITING_APPROVAL, why_out
from shoal.node.network.peer_record import PeerRecord
from shoal.node.replication.archive import retention_of
from shoal.node.telemetry.learning_state import NO_MODEL
from shoal.proto import inspect_pb2
from shoal.proto.inspect_pb2 import StatusReply

RELAYS_SHOWN = 16
# Duplicates and late messages of honest peers, which are normal and not counted.
ORDINARY = frozenset(
    {
        "already-executed",
        "not-for-observers",
        "not-in-the-new-view",
        "not-our-candidate",
        "old-view",
        "other-height",
        "other-view",
        "our-own-candidate",
        "outside-window",
        "stale-height",
        "stale-time",
        "wrong-parent",
    }
)


def _is_initial(state: NodeState) -> bool:
    newest = state.checkpoints.get(state.model.height)
    return newest is not None and newest.root == state.genesis.anchor_root


def member_status(state: NodeState, *, brief: bool = False) -> StatusReply:
    """Return the node's current status; with `brief`, without the lists of peers and signers."""
    settings, replica = state.settings, state.member.replica
    p50, p99, worst = state.lag.quantiles_ms()
    validator = state.node_id in replica.validators.keys
    member = state.node_id in replica.ledger.members
    rejected = state.meters.rejected + state.member.refused()
    for reason in ORDINARY:
        del rejected[reason]
    return StatusReply(
        node=settings.node.name,
        node_id=state.node_id.hex(),
        mesh_id=state.genesis.mesh_id.hex(),
        version=__version__,
        uptime_seconds=state.meters.uptime_seconds(),
        address=settings.node.advertised,
        warnings=[
            *filter(None, ["" if member else state.facts.approval]),
            *key_warnings(state),
            *mode_warnings(settings.node.directory),
            *(_awaiting(each) for each in state.applicants()[:1] if validator),
            *state.warnings,
            *state.model.problems,
        ],
        retention=retention_of(settings).common,
        role="validator" if validator else "member" if member else "joining",
        training=inspect_pb2.Training(state=NO_MODEL),
        gossip=_gossip(state),
        consensus=_consensus(state),
        checkpoints=[_checkpoint(state, height, brief) for height in sorted(state.checkpoints)],
        validation=state.validation,
        peers=() if brief else _peers(state),
        event_loop=inspect_pb2.Loop(lag_p50_ms=p50, lag_p99_ms=p99, lag_max_ms=worst),
        rejected=dict(rejected),
        sent_bytes=dict(state.meters.sent_bytes),
        received_bytes=dict(state.meters.received_bytes),
        resident_memory_bytes=psutil.Process().memory_info().rss,
        mesh_parameters=_mesh(state.mesh.now()),
        archived_heights=retention_of(settings).shared(state.model.height),
        carried_connections=state.links.nat_relay.connections,
        reached_through=sorted(each.hex() for each in +state.links.tunnels.callers)[:RELAYS_SHOWN],
        decided_parameters=_mesh(state.mesh.decided(replica.ledger)),
        applicants=[
            inspect_pb2.Applicant(
                node_id=each.member.hex(),
                address=each.address,
                inviter=each.invitation.inviter.hex() if each.invitation else "",
                may_vote=each.validates,
            )
            for each in state.applicants()
        ],
        harms=harm_status.harms(replica.ledger, state.findings(), state.names),
        differences=harm_status.differences(replica.ledger, state.names),
        restore=harm_status.restore(
            replica.ledger, state.model.conditions.restored, is_initial=_is_initial(state)
        ),
        evicted=[
            inspect_pb2.Evicted(node_id=member.hex(), why=why_out(eviction))
            for member, eviction in sorted(replica.ledger.evictions().items())
        ],
    )


def key_warnings(state: NodeState) -> Sequence[str]:
    """Return a warning if this node has a key of its own without a backup."""
    if not state.owns_identity:
        return ()
    return backup_warnings(state.settings.node.directory, state.node_id)


def _awaiting(join: Join) -> str:
    return (
        f"a new node is {AWAITING_APPROVAL}; confirm its id with its operator, then run: shoal "
        f"admit DIR {join.member.hex()}"
    )


def _mesh(mesh: MeshParameters | None) -> inspect_pb2.MeshParameters | None:
    return inspect_pb2.MeshParameters(**asdict(mesh)) if mesh is not None else None


def _gossip(state: NodeState) -> inspect_pb2.Gossip:
    facts, conditions = state.facts, state.model.conditions
    # The keys that follow the last checkpoint of a run need no further checkpoint.
    is_done = state.run_tokens() > 0 and state.model.has_committed(state.run_tokens())
    is_done = is_done or state.budgets_are_spent
    pending = state.model.index.pending()
    if is_done:
        pending = tuple(state.model.tally.updates()) if state.model.has_updates else ()
    shares = state.model.tally.shares
    return inspect_pb2.Gossip(
        pending_deltas=len(pending),
        missing_deltas=state.member.exchange.missing,
        applied_deltas=state.model.applied,
        late_deltas=state.model.late,
        tokens=min(state.model.tokens, COUNTER_MAX),
        fetches=state.member.exchange.fetching,
        downloaded_bytes=state.meters.downloads.received_bytes,
        download_share=state.meters.downloads.share,
        bits_per_kept_value=8 * facts.frame_bytes / max(1, facts.values_kept),
        compression_vs_fp32=4 * facts.values_dense / max(1, facts.frame_bytes),
        alpha=conditions.alpha,
        kept_per_chunk=conditions.kept_per_chunk if state.model.rule.is_open else CHUNK,
        weight=dict(shares or conditions.weights).get(state.node_id, 0.0),
    )


def _consensus(state: NodeState) -> inspect_pb2.Consensus:
    replica = state.member.replica
    seen = replica.inspect()
    me = replica.ledger.members.get(state.node_id)
    return inspect_pb2.Consensus(
        epoch=seen.epoch,
        view=seen.view,
        view_active=seen.active,
        last_executed=seen.executed,
        low_watermark=seen.low,
        validators=len(seen.validators),
        quorum=quorum(len(seen.validators)),
        byzantine_tolerance=seen.faults_tolerated,
        members=len(replica.ledger.members),
        members_left=len(replica.ledger.departed) - len(replica.ledger.evictions()),
        pending_operations=seen.pending,
        commit_seconds=_seconds_since(state.committed_at),
        commit_interval_seconds=median(state.intervals or (0.0,)),
        epoch_digest=replica.epochs.record(seen.epoch).digest.hex(),
        invitation_floor=me.issued.floor if me is not None else 0,
        may_validate=me is not None and me.may_validate,
        inbox=state.inbox(),
    )


def _seconds_since(then: float) -> float:
    return asyncio.get_running_loop().time() - then if then else -1.0


def _checkpoint(state: NodeState, height: int, brief: bool) -> inspect_pb2.Checkpoint:
    facts = state.checkpoints[height]
    return inspect_pb2.Checkpoint(
        height=facts.height,
        round=facts.round,
        root=facts.root.hex(),
        signatures=len(facts.signers),
        signers=() if brief else [signer.hex() for signer in facts.signers],
        view=facts.view,
        deltas=facts.deltas,
        tokens=facts.tokens,
        record=facts.record.hex(),
        materialised=facts.materialised,
        mesh_rounds=facts.mesh_rounds,
    )


def _peers(state: NodeState) -> list[inspect_pb2.Peer]:
    newest: dict[bytes, int] = {}
    validators = state.member.replica.validators.keys
    for member, (contiguous, bitmap) in state.model.index.summary().items():
        newest[member] = contiguous + int.from_bytes(bitmap, "little").bit_length()
    opinions, ledger = state.member.liveness.opinions(), state.member.replica.ledger
    peers = []
    for peer in sorted({*state.links.peers, *opinions}):
        record = state.links.peers.get(peer) or PeerRecord(
            address=ledger.members[peer].address if peer in ledger.members else ""
        )
        found = inspect_pb2.Peer(
            node_id=peer.hex(),
            name=state.names.get(peer, ""),
            address=record.address,
            join_address=record.join_address,
            state=record.state,
            round_trip_ms=record.round_trip_ms,
            sent_bytes=record.sent_bytes,
            received_bytes=record.received_bytes,
            last_sequence=newest.get(peer, 0),
            validator=peer in validators,
            may_vote=peer in ledger.members and ledger.members[peer].validates,
            last_error=record.last_error,
            committed_height=record.committed_height,
            pending_deltas=state.model.index.pending_of(peer),
            strikes=state.strikes().get(peer, 0),
            through=state.links.tunnels.relay_of(peer).hex() if record.tunnel else "",
        )
        if peer in opinions:
            _add_opinion(found, opinions[peer])
        peers.append(found)
    return peers


def _add_opinion(peer: inspect_pb2.Peer, opinion: Opinion) -> None:
    peer.liveness = str(opinion.state)
    peer.why = why(opinion)
    peer.heard_seconds = -1.0 if opinion.heard_s is None else opinion.heard_s
    peer.silent_seconds = opinion.silent_s
    peer.deadline_ms = opinion.deadline_s * 1000
    peer.timeout_seconds = opinion.timeout_s
    peer.accusers.extend(accuser.hex() for accuser in opinion.accusers)
    peer.incarnation = opinion.incarnation
