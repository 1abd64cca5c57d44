"""A node's own membership: it requests to join, approves validators, and stops after leaving.

The ledger decides (consensus/ledger/ledger.py). This module acts for the node: it requests
membership, approves validators up to the number that its operator has set, and stops the node once
the ledger no longer lists it.
"""

import asyncio
import random
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

import structlog

from shoal.consensus.ledger.admission import NEEDS_APPROVAL
from shoal.consensus.ledger.changes import Approve, Change, ChangeKind
from shoal.consensus.ledger.invitations import Invitation, InvitedRole
from shoal.consensus.ledger.ledger import Eviction
from shoal.consensus.ledger.records import Join, operation_bytes
from shoal.consensus.quorum import quorum
from shoal.consensus.replica import Replica
from shoal.node.common.addresses import is_wildcard, split_peer
from shoal.node.common.clock import now_ms
from shoal.node.common.errors import DamagedError, NotAdmittedError
from shoal.node.common.signals import Watch
from shoal.node.identity.identity import Identity, short
from shoal.node.membership.ask_to_join import ask_to_join
from shoal.node.membership.invitations import (
    REFUSALS,
    describe,
    forget_invitation,
    kept_invitation,
    require_current,
)
from shoal.node.membership.retries import pauses
from shoal.node.membership.verify_history import is_history_known, require_same_history
from shoal.node.network.links import Links
from shoal.node.settings.node_settings import Settings
from shoal.node.storage.genesis import Genesis

log = structlog.get_logger()

JOIN_INTERVAL_S = 3.0
# The delay after a change, and the interval while waiting for something that has no signal.
LOOK_INTERVAL_S = 0.5
# Seconds before an approval that was not ordered is repeated.
APPROVE_AGAIN_S = 5.0
# Seconds before the announcement of a new address is repeated.
MOVE_AGAIN_S = 30.0
# Seconds before a node gives up when all members reject it because another process has its key. Its
# own previous process may appear alive for a few seconds.
REFUSED_S = 15.0
# Heights that a member may be behind and still become a validator.
HEIGHTS_BEHIND_MAX = 1
# The number of consecutive attempts that must get only final refusals before giving up.
HOPELESS_ROUNDS = 2
# The same if some contacts did not answer, since only those may know the inviter.
DOUBTFUL_ROUNDS = 4
AWAITING_APPROVAL = "waiting for the validators' approval"
NO_INVITATION = (
    "this node is not a member and has no invitation; ask a member to run `shoal invite`, then "
    "run `shoal join --token TOKEN --dir DIR` with this directory"
)


class MembershipEnded(Exception):
    """This node has left the mesh, and the remaining validators no longer need it."""


def approval(identity: Identity, mesh_id: bytes, epoch: int, change: Change) -> bytes:
    """This node's signed approval of a change, as an operation."""
    unsigned = Approve(change=change, epoch=epoch, validator=identity.node_id)
    signature = identity.sign(unsigned.signed_bytes(mesh_id))
    return operation_bytes(replace(unsigned, signature=signature))


_WHY_EVICTED = {
    Eviction.EVIDENCE: (
        "it signed two conflicting messages; check whether a second process used the same key"
    ),
    Eviction.PEOPLE: "a quorum of the validators voted to expel it; ask their operators why",
    Eviction.HARM: (
        "a quorum of the validators measured that its updates harm the model; check its data and "
        "training settings"
    ),
}


def why_out(eviction: Eviction) -> str:
    """The reason for an eviction: proof, a vote, or measured harm."""
    return eviction.name.lower()


class Membership:
    """Runs for the lifetime of the node."""

    def __init__(
        self,
        *,
        settings: Settings,
        identity: Identity,
        genesis: Genesis,
        links: Links,
        replica: Replica,
        height: Callable[[], int],
        shard_tokens: Callable[[], int],
        size_may_change: bool,
        submit: Callable[[bytes], None],
        certain: asyncio.Event,
        changes: Watch,
        on_waiting: Callable[[str], None] = lambda why: None,
    ) -> None:
        """`size_may_change` says whether a new value of `shard_tokens` is announced to the mesh.

        `certain` is set once the peers have reported what they know of this key's earlier runs.
        `changes` follows the ledger, the links, and refusals of this process by peers.
        `on_waiting` is told, repeatedly, what the operator must do before this node can join.
        """
        self._settings = settings
        self._identity = identity
        self._genesis = genesis
        self._links = links
        self._replica = replica
        self._height = height
        self._shard_tokens = shard_tokens
        self._size_may_change = size_may_change
        self._submit = submit
        self._certain = certain
        self._changes = changes
        self._on_waiting = on_waiting
        self._approved: dict[bytes, float] = {}
        self._move_at = 0.0
        # Since when peers have refused this node because another process has its key.
        self._refused_at: float | None = None
        self._reported_evictions = set(replica.ledger.evictions())

    async def run(self) -> None:
        """Join, then monitor the membership until it ends with MembershipEnded.

        Raises DamagedError if the key was evicted or is used by another process, and
        NotAdmittedError if the mesh refuses the node.
        """
        await self._join()
        log.info("membership.granted")
        while self._belongs():
            self._require_unique_key()
            self._report_evictions()
            is_outdated = self._report_changes()
            has_candidates = self._approve_validators()
            if is_outdated or has_candidates or self._is_in_doubt():
                await asyncio.sleep(LOOK_INTERVAL_S)
            else:
                await self._changes.wait(settle_s=LOOK_INTERVAL_S)
        self._require_not_evicted()
        log.info("membership.ended")
        raise MembershipEnded

    def _is_in_doubt(self) -> bool:
        """Whether this node is leaving, or may not be the only one with its key."""
        is_leaving = self._identity.node_id not in self._replica.ledger.members
        return is_leaving or not self._certain.is_set() or self._refused_at is not None

    async def _join(self) -> None:
        """Send join requests to the known addresses until the ledger lists this node.

        Raises NotAdmittedError if its invitation can never be accepted.
        """
        me, directory = self._identity.node_id, self._settings.node.directory
        invitation = None
        if not self._belongs():
            self._require_not_evicted()
            invitation = kept_invitation(directory)
            if invitation is None:
                raise NotAdmittedError(NO_INVITATION)
            await self._await_history(invitation)
            await self._request_until_member(invitation)
            require_same_history(self._replica.epochs, invitation)
        if me in self._replica.ledger.members:
            forget_invitation(directory)

    def _contacts(self) -> list[tuple[bytes, str]]:
        """The configured contacts: the local ledger may be old and has no join ports."""
        return [split_peer(each) for each in self._settings.node.contacts]

    async def _await_history(self, invitation: Invitation) -> None:
        """Wait until the contacts are known to have the history named in the invitation."""
        waited = False
        require_same_history(self._replica.epochs, invitation)
        while self._replica.epochs.last < invitation.epoch:
            if await is_history_known(
                self._contacts(), self._genesis, invitation, self._links.proxy
            ):
                return
            if not waited:
                log.info("join.waiting-for-epoch", epoch=invitation.epoch)
                waited = True
            await asyncio.sleep(JOIN_INTERVAL_S)

    async def _request_until_member(self, invitation: Invitation) -> None:
        willing = self._settings.consensus.willing
        log.info("join.asking", invitation=describe(invitation))
        join = Join(
            member=self._identity.node_id,
            address=self._settings.node.advertised,
            shard_tokens=self._shard_tokens(),
            share_permille=self._settings.train.share_permille,
            time_ms=now_ms(),
            validates=willing and invitation.role is InvitedRole.VALIDATOR,
            invitation=invitation,
        )
        contacts, final_refusals = self._contacts(), 0
        waiting = pauses(JOIN_INTERVAL_S)
        while self._identity.node_id not in self._replica.ledger.members:
            self._require_not_evicted()
            replies = await ask_to_join(contacts, self._signed(join), self._links.proxy)
            if NEEDS_APPROVAL in replies:
                self._on_waiting(
                    f"{AWAITING_APPROVAL}; ask them to run: shoal admit DIR {join.member.hex()}"
                )
                # The ledger may have executed this request already, and refused it.
                join = replace(join, time_ms=now_ms())
            if "" in replies:
                # Other members accept its links within moments of ordering the join.
                self._links.hurry()
            # A member that is behind may not know the inviter yet, so one refusal is not final.
            final_refusals = final_refusals + 1 if replies and set(replies) <= set(REFUSALS) else 0
            is_doubtful = len(replies) < len(contacts) and "inviter-not-a-member" in replies
            if final_refusals >= (DOUBTFUL_ROUNDS if is_doubtful else HOPELESS_ROUNDS):
                raise NotAdmittedError(REFUSALS[replies[0]])
            if "" not in replies:
                # Without a reply it is unknown whether the invitation was used in time.
                require_current(invitation, now_ms())
            # The member that accepted may not have forwarded it, or its queue may have been full.
            # A random order also spreads many newcomers over the contacts.
            random.shuffle(contacts)
            await self._await_membership(next(waiting))

    async def _await_membership(self, seconds: float) -> None:
        me, loop = self._identity.node_id, asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while (left := deadline - loop.time()) > 0:
            if me in self._replica.ledger.members:
                return
            await self._changes.wait(left)

    def _report_evictions(self) -> None:
        evictions = self._replica.ledger.evictions()
        for member in evictions.keys() - self._reported_evictions:
            log.warning("member.evicted", member=short(member), why=why_out(evictions[member]))
        self._reported_evictions = set(evictions)

    def _report_changes(self) -> bool:
        """Announce a new address or shard size; returns whether the ledger's is outdated."""
        known = self._replica.ledger.members.get(self._identity.node_id)
        if known is None:
            return False
        address, now = self._settings.node.advertised, asyncio.get_running_loop().time()
        if is_wildcard(address):
            address = known.address
        tokens = self._shard_tokens() if self._size_may_change else known.shard_tokens
        if (address, tokens) == (known.address, known.shard_tokens):
            return False
        if now >= self._move_at:
            self._move_at = now + MOVE_AGAIN_S
            if address != known.address:
                log.info("member.moving", address=address, until_now=known.address)
            self._submit(
                self._signed(
                    Join(
                        member=self._identity.node_id,
                        address=address,
                        shard_tokens=tokens,
                        share_permille=known.share_permille,
                        time_ms=now_ms(),
                        validates=known.validates,
                    )
                )
            )
        return True

    def _signed(self, join: Join) -> bytes:
        signature = self._identity.sign(join.signed_bytes(self._genesis.mesh_id))
        return operation_bytes(replace(join, signature=signature))

    def _belongs(self) -> bool:
        """Return whether this node is a member, or a validator that others still need.

        The last votes of a departing validator count until the next epoch has started. An evicted
        one stays only until its own epoch ends, because its messages are ignored afterwards. If the
        others can do without it, they may disconnect before it sees that end, so it stops with its
        last link.
        """
        me, replica = self._identity.node_id, self._replica
        state = replica.inspect()
        if replica.ledger.is_evicted(me):
            is_needed = quorum(len(state.validators)) == len(state.validators)
            is_cut_off = not (is_needed or self._links.connected)
            return me in state.validators and not is_cut_off
        return me in replica.ledger.members or me in state.validators or not state.started

    def _require_not_evicted(self) -> None:
        why = self._replica.ledger.evictions().get(self._identity.node_id)
        if why is not None:
            raise DamagedError(
                f"the mesh has permanently evicted this node: {_WHY_EVICTED[why]}. To take part "
                "again, join with a new directory"
            )

    def _require_unique_key(self) -> None:
        if not self._certain.is_set():
            return
        successor = self._links.boots.successor
        if successor is not None:
            raise DamagedError(
                "this node has been replaced by another process that uses the same key (restart "
                f"counter {successor.count}); if this directory is a copy or an old backup, run "
                "`shoal join` with a new directory instead"
            )
        now = asyncio.get_running_loop().time()
        if self._links.boots.rival is None:
            self._refused_at = None
        elif self._refused_at is None:
            self._refused_at = now
        elif now - self._refused_at > REFUSED_S:
            raise DamagedError(
                "all members reject this node, because another process is using its key or "
                "has used it more recently. This happens when a node is started from a copy "
                "or an old backup of its directory. Use the original directory, or run "
                "`shoal join` with a new directory instead"
            )

    def _approve_validators(self) -> bool:
        """As a validator, approve eligible members up to `validators_wanted`.

        Eligible members are willing, reachable and up to date. While the mesh tolerates no
        Byzantine node, also approve those that another validator has approved.

        Returns whether to check again soon, since a member may catch up or an approval may be lost.
        """
        replica, me = self._replica, self._identity.node_id
        state, ledger = replica.inspect(), replica.ledger
        free = self._settings.consensus.validators_wanted - len(ledger.coming_validators())
        may_second = not state.faults_tolerated and any(ledger.approvals.values())
        if me not in state.validators or not (free > 0 or may_second):
            return False
        if not state.started:
            return True
        now, candidates = asyncio.get_running_loop().time(), self._candidates()
        for member in candidates:
            if self._links.record(member).committed_height < self._height() - HEIGHTS_BEHIND_MAX:
                continue
            change = Change(ChangeKind.PROMOTE, member)
            free -= 1
            # A sponsor could otherwise promote its own nodes, and then approve any number of them.
            may_follow = may_second and member not in ledger.admissions.sponsors
            if free < 0 and not (may_follow and _is_approved(change, ledger.approvals)):
                continue
            counted = change.digest in ledger.approvals.get(me, ())
            if counted or now - self._approved.get(member, -APPROVE_AGAIN_S) < APPROVE_AGAIN_S:
                continue
            self._approved[member] = now
            log.info("validator.approved", member=short(member), epoch=state.epoch)
            self._submit(approval(self._identity, self._genesis.mesh_id, state.epoch, change))
        return bool(candidates)

    def _candidates(self) -> list[bytes]:
        """Linked members that are willing to validate, in the order in which they joined."""
        ledger, connected = self._replica.ledger, set(self._links.connected)
        upcoming = ledger.coming_validators()
        found = [
            (known.time_ms, member)
            for member, known in ledger.members.items()
            if known.validates and member not in upcoming and member in connected
        ]
        return [member for _, member in sorted(found)]


def _is_approved(change: Change, approvals: Mapping[bytes, Collection[bytes]]) -> bool:
    """Whether any validator has approved a change that is not decided yet."""
    return any(change.digest in digests for digests in approvals.values())
