"""Dial back to members that ask whether the mesh can reach them (`shoal doctor`).

The node dials the address that the ledger has for the caller, whose id TLS has proved. A request
cannot name another address, so nobody can use this to make a member connect elsewhere. Dial-backs
are rate-limited per member and in total; beyond that the reply only has the node's time and
version.
"""

import time
from collections.abc import Callable
from typing import Any

from shoal import __version__
from shoal.node.common.errors import PeerError
from shoal.node.common.proxy import Proxy
from shoal.node.common.token_bucket import TokenBucket
from shoal.node.identity.admitted_peers import AdmittedPeers
from shoal.node.identity.identity import short
from shoal.node.network.authorization import Gate
from shoal.node.network.dial_back_messages import LookedBack, make_looked_back
from shoal.node.network.link_messages import PROTOCOL_VERSION
from shoal.node.network.message_screen import sound
from shoal.node.network.tls_probe import Sight, sight_of
from shoal.proto import look_pb2, look_pb2_grpc

# Per member: LOOKS_AT_ONCE_MAX in a row, then one every LOOK_EVERY_S seconds.
LOOKS_AT_ONCE_MAX = 3
LOOK_EVERY_S = 10.0
# Of all members: concurrent dial-backs, and dial-backs per second.
LOOKS_OPEN_MAX = 8
LOOKS_PER_S_MAX = 2
# Timeout of a dial-back; the caller waits slightly longer.
LOOK_S_MAX = 3.0
LOOKED_AT_MAX = 2048


class DialBack:
    """Dials back with rate limits. Times are in seconds and never decrease."""

    def __init__(
        self,
        address_of: Callable[[bytes], str],
        now: Callable[[], float],
        proxy: Proxy | None = None,
    ) -> None:
        """address_of: a member's address in the ledger, "" for none; now: seconds since 1970."""
        self._address_of = address_of
        self._now = now
        self._proxy = proxy
        self._of_all = TokenBucket(LOOKS_PER_S_MAX, burst=2 * LOOKS_OPEN_MAX)
        self._of_one: dict[bytes, TokenBucket] = {}
        self._open = 0

    async def look(self, peer: bytes, at: float) -> tuple[Sight, str]:
        """Dial `peer` at its address in the ledger; returns the result and the address."""
        address = self._address_of(peer)
        if not address:
            return Sight.NOT_LISTED, ""
        if not self._admits(peer, at):
            return Sight.NOT_NOW, address
        self._open += 1
        try:
            return await sight_of(address, peer, self._now(), LOOK_S_MAX, self._proxy), address
        finally:
            self._open -= 1

    def _admits(self, peer: bytes, at: float) -> bool:
        own = self._of_one.pop(peer, None) or TokenBucket(1 / LOOK_EVERY_S, burst=LOOKS_AT_ONCE_MAX)
        # Reinserted, so that the least recent caller is evicted first.
        self._of_one[peer] = own
        if len(self._of_one) > LOOKED_AT_MAX:
            del self._of_one[next(iter(self._of_one))]
        if self._open >= LOOKS_OPEN_MAX or own.wait(at) > 0 or self._of_all.wait(at) > 0:
            return False
        own.take(1, at)
        self._of_all.take(1, at)
        return True


class LookServicer(look_pb2_grpc.LookServicer):
    """The service that a member's operator may call on other members."""

    def __init__(
        self,
        address_of: Callable[[bytes], str],
        admitted: AdmittedPeers,
        gate: Gate,
        proxy: Proxy | None,
    ) -> None:
        self._admitted = admitted
        self._gate = gate
        self._lookout = DialBack(address_of, admitted.now, proxy)

    async def Back(self, request: look_pb2.LookRequest, context: Any) -> look_pb2.LookReply:
        """Dial the caller back; the gate turns a PeerError into a refusal."""
        received = self._admitted.now()
        sound(request)
        caller = self._gate.caller(context).node_id
        if caller == self._admitted.identity.node_id:
            raise PeerError(
                "own-key",
                f"node {short(caller)} asked itself to test whether it is reachable; only another "
                "member can test that",
            )
        outcome, address = await self._lookout.look(caller, time.monotonic())
        return make_looked_back(
            LookedBack(
                outcome=outcome,
                address=address,
                protocol=PROTOCOL_VERSION,
                version=__version__,
                received=received,
                answered=self._admitted.now(),
            )
        )
