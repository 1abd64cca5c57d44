"""Which peers a node accepts, and which ones it names to joining nodes."""

import math
import time
from collections.abc import Callable, Collection

from shoal.consensus.replica import Replica
from shoal.node.network.links import Links
from shoal.node.network.transfer_messages import Contact
from shoal.node.settings.node_settings import NodeSettings

# Seconds for which the node still answers a member that has left voluntarily.
FAREWELL_S = 30.0


def ledger_version(replica: Replica) -> tuple[int, int]:
    """Return a value that changes whenever the ledger or the validators do."""
    return replica.ledger.sequence, replica.validators.epoch


class PeerSelection:
    """The peers to accept now."""

    def __init__(
        self,
        replica: Replica,
        *,
        me: bytes,
        told: Collection[bytes],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`told` holds the members named by the operator or by the node that admitted this one."""
        self._replica = replica
        self._me = me
        self._told = told
        self._clock = clock
        self._last: set[bytes] = set()
        self._accepted_until: dict[bytes, float] = {}
        # The result holds while the ledger has this version, and until the next farewell ends.
        self._admitted: frozenset[bytes] = frozenset()
        self._version: object = None
        self._good_until = math.inf

    def admitted(self) -> frozenset[bytes]:
        """The members, and others whose messages are needed.

        A validator that has left is accepted until its epoch ends, since its vote may be needed.
        Any member that has left voluntarily is accepted a little longer, to learn that it may stop.
        A node that is not a member yet does not know the newest ones, so it also accepts those that
        it was told of.
        """
        version, now = ledger_version(self._replica), self._clock()
        if version != self._version or now >= self._good_until:
            self._version, self._admitted = version, self._select(now)
            self._good_until = min(self._accepted_until.values(), default=math.inf)
        return self._admitted

    def _select(self, now: float) -> frozenset[bytes]:
        ledger = self._replica.ledger
        members = {*ledger.members, *self._replica.validators.keys}
        for peer in self._last - members:
            self._accepted_until[peer] = now + FAREWELL_S
        self._last = members
        self._accepted_until = {
            p: until for p, until in self._accepted_until.items() if now < until
        }
        leaving = {peer for peer in self._accepted_until if not ledger.is_evicted(peer)}
        newest = self._told if self._me not in ledger.members else ()
        return frozenset(members.union(leaving, newest))


def contacts(me: bytes, places: NodeSettings, links: Links) -> list[Contact]:
    """This node and the members that it has links to, if they have a join port."""
    found = [Contact(me, places.advertised, places.join_advertised)]
    for peer in links.connected:
        known = links.record(peer)
        found.append(Contact(peer, known.address, known.join_address))
    return [each for each in found if each.join_address]
