"""Chooses the peers that a member dials, monitors and gossips with, from the ledger.

In a small mesh these are all members. In a large one they are the member's neighbours in the graph
of the living members (gossip/relay/topology.py), so its control traffic does not grow with the
mesh. It also keeps a link to every validator, but those links carry little besides consensus.
"""

import math
from collections.abc import Collection, Mapping

from shoal.consensus.ledger.members import MemberRecord
from shoal.gossip.liveness.messages import Members
from shoal.gossip.relay.relay_events import Paced
from shoal.gossip.relay.topology import is_large, neighbours
from shoal.node.common.addresses import split_peer
from shoal.node.member.events import Dial
from shoal.node.member.exchange import Exchange
from shoal.node.member.liveness import Liveness
from shoal.node.member.procedures import Procedures
from shoal.node.member.views import Training
from shoal.node.member.voting import Voting
from shoal.node.settings.node_settings import Settings

# Changes of members that follow each other closely lead to one new graph.
SETTLE_S = 0.5
# A node that is not a member yet dials only this many peers, and other ones after this time. Every
# dial costs its target a TLS handshake, which fails until the validators have ordered the join.
CONTACTS, CONTACTS_S = 2, 10.0
# The pause between two turns of gossip, as a share of this member's round, and its range. Each own
# delta starts a turn, so a member with regular rounds has one turn in each. A member that does not
# train, or waits for the others, uses the idle pause.
PAUSE_SHARE, PAUSE_S, IDLE_PAUSE_S = 1.3, (0.1, 40.0), 2.0
# With fewer linked neighbours than this, a member gossips with the validators too.
NEIGHBOURS_MIN = 2
# How long a validator gossips with a member that is no neighbour after that member has announced.
GUEST_S = 60.0


def graph_neighbours(
    members: Collection[bytes], dead: Collection[bytes], *, me: bytes, mesh_id: bytes, degree: int
) -> frozenset[bytes]:
    """A member's neighbours. In a large mesh they exclude the dead, who dial when they return."""
    counted = {*members}.difference(dead) if is_large(len(members)) else members
    return frozenset(neighbours(counted, me, mesh_id, degree))


def addresses(
    members: Mapping[bytes, MemberRecord], wanted: Collection[bytes], dead: Collection[bytes]
) -> dict[str, bytes]:
    """The addresses to dial, with the id that must answer at each."""
    # A new node may have taken over the machine of a dead one, and with it the address.
    found = sorted(wanted, key=lambda peer: (peer not in dead, peer))
    return {members[peer].address: peer for peer in found if peer in members}


class Neighbourhood:
    """Keeps the links, the failure detector and the relay in step with the ledger."""

    def __init__(
        self,
        run: Procedures,
        settings: Settings,
        me: bytes,
        *,
        voting: Voting,
        liveness: Liveness,
        exchange: Exchange,
        training: Training,
    ) -> None:
        self._run, self._me, self._degree = run, me, settings.gossip.degree
        self._voting, self._liveness = voting, liveness
        self._exchange, self._training = exchange, training
        # The configured members, whose addresses may be newer than the ledger's.
        self._configured = dict(map(split_peer, settings.node.peers))
        self._basis: tuple[int, ...] = ()
        self._followed_at = -math.inf
        self._began_at, self._has_joined = math.inf, False
        self._dial: Dial | None = None
        self._members = Members(frozenset(), frozenset())
        self._paced = Paced(None)
        # member -> when it last announced a delta
        self._guests: dict[bytes, float] = {}

    @property
    def due_at(self) -> float:
        """When `follow` has something to do next."""
        return math.inf if self._basis == self._current_basis() else self._followed_at + SETTLE_S

    def _current_basis(self) -> tuple[int, ...]:
        replica = self._voting.replica
        waited = 0 if self._has_joined else self._waited()
        return replica.ledger.sequence, replica.validators.epoch, self._liveness.changes, waited

    def _waited(self) -> int:
        return int(max(0.0, self._run.now - self._began_at) / CONTACTS_S)

    def follow(self) -> None:
        """Apply the changes of the ledger, the verdicts, the links and the length of a round."""
        self._began_at = min(self._began_at, self._run.now)
        if self.due_at <= self._run.now:
            self._basis, self._followed_at = self._current_basis(), self._run.now
            self._follow_ledger()
        if (paced := self._pace()) != self._paced:
            self._paced = paced
            self._exchange.step(paced)
            self._liveness.step(paced)

    def announced(self, peer: bytes) -> None:
        """Answer a member's gossip in kind. It has lost its neighbours.

        Only validators do so, or two members would keep each other as guests for ever.
        """
        if self._paced.peers is not None and self._me in self._members.hubs:
            self._guests[peer] = self._run.now
            if peer not in self._paced.peers:
                self.follow()

    def _follow_ledger(self) -> None:
        replica, me, dead = self._voting.replica, self._me, self._liveness.dead
        members, validators = replica.ledger.members, frozenset(replica.validators.keys)
        near = graph_neighbours(
            members, dead, me=me, mesh_id=replica.validators.mesh_id, degree=self._degree
        )
        self._has_joined |= me in members or me in validators
        needed = near | validators if self._has_joined else self._contacts(validators)
        wanted, large = addresses(members, needed - {me}, dead), is_large(len(members))
        for peer, address in self._configured.items():
            if peer in needed and peer != me:
                wanted.setdefault(address, peer)
        if (dial := Dial(wanted, large)) != self._dial:
            self._dial = dial
            self._run.emit(dial)
        monitored = (near | validators if me in validators else near) if large else None
        if (now := Members(frozenset(members), validators, monitored)) != self._members:
            self._members = now
            self._liveness.follow(now, self._voting.linked)

    def _contacts(self, validators: frozenset[bytes]) -> frozenset[bytes]:
        """The peers that a newcomer dials. Its id decides where it starts, to spread the load."""
        known = sorted(validators.union(self._configured) - {self._me})
        first = self._me[0] + CONTACTS * self._waited()
        chosen = {known[(first + step) % len(known)] for step in range(CONTACTS)}
        return frozenset(chosen | self._voting.linked.intersection(known))

    def _pace(self) -> Paced:
        near, validators = self._members.monitored, self._members.hubs
        if near is None:
            return Paced(None)
        linked, now = self._voting.linked, self._run.now
        if self._me in validators:
            self._guests = {peer: at for peer, at in self._guests.items() if now - at < GUEST_S}
            peers = linked & near.union(self._guests)
        else:
            # A link between two other members exists only because one of them wants a neighbour.
            peers = linked - (validators - near)
        round_s = self._training.round_s if self._training.is_busy else 0.0
        pause_s = min(max(PAUSE_SHARE * round_s, PAUSE_S[0]), PAUSE_S[1])
        return Paced(
            frozenset(peers if len(peers) >= NEIGHBOURS_MIN else linked),
            pause_s if round_s else IDLE_PAUSE_S,
        )
