"""Limits for callers without an identity, by their address. Pure.

Before a handshake there is no node id to hold responsible, only an address. Each address has a rate
of calls, beyond which calls are first delayed and then refused, and a maximum of open ones. All
unfinished handshakes together are bounded too, for callers with many addresses.
"""

import ipaddress
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from urllib.parse import unquote

from shoal.node.common.errors import PeerError
from shoal.node.common.token_bucket import TokenBucket


@dataclass(frozen=True, slots=True)
class CallLimit:
    """Per address: calls per second, burst, open calls; and open calls of all addresses."""

    per_s: float
    burst: float
    open_max: int
    open_of_all_max: int


LIMITS = {
    "handshake": CallLimit(per_s=10, burst=40, open_max=16, open_of_all_max=64),
    "fetch": CallLimit(per_s=200, burst=400, open_max=64, open_of_all_max=256),
    "join": CallLimit(per_s=2, burst=20, open_max=4, open_of_all_max=16),
}
WAIT_MAX_S = 1.0
HOSTS_MAX = 4096


@dataclass(slots=True)
class _Host:
    buckets: dict[str, TokenBucket] = field(default_factory=dict)
    open: Counter[str] = field(default_factory=Counter)


class Admission:
    """Counts the calls of every address; `now` is in seconds and never decreases."""

    def __init__(self) -> None:
        self._hosts: dict[str, _Host] = {}
        self._open = dict.fromkeys(LIMITS, 0)

    @contextmanager
    def call(self, kind: str, peer: str, now: float) -> Iterator[float]:
        """Register one open call; yields how many seconds to delay it.

        peer: as gRPC formats it, "ipv4:192.0.2.1:4711". Raises PeerError("busy").
        """
        limit, host = LIMITS[kind], self._host(host_of(peer))
        bucket = host.buckets.get(kind)
        if bucket is None:
            bucket = host.buckets[kind] = TokenBucket(limit.per_s, burst=limit.burst)
        if self._open[kind] >= limit.open_of_all_max:
            raise PeerError(
                "busy", f"{self._open[kind]} calls of this type are already open; try again later"
            )
        if host.open[kind] >= limit.open_max:
            raise PeerError(
                "busy",
                f"{limit.open_max} calls from this address are already open; try again later",
            )
        if bucket.wait(now) > WAIT_MAX_S:
            raise PeerError(
                "busy",
                f"this address exceeded the limit of {limit.per_s:.0f} calls per second; try "
                "again later",
            )
        wait_s = bucket.take(1, now)
        host.open[kind] += 1
        self._open[kind] += 1
        try:
            yield wait_s
        finally:
            host.open[kind] -= 1
            self._open[kind] -= 1

    def _host(self, name: str) -> _Host:
        host = self._hosts.pop(name, None) or _Host()
        # Reinserted, so that the least recent caller is evicted first.
        self._hosts[name] = host
        if len(self._hosts) > HOSTS_MAX:
            del self._hosts[next(iter(self._hosts))]
        return host


def host_of(peer: str) -> str:
    """Return the key for counting: the host, or half of an IPv6 address; on loopback the
    connection.

    Several nodes may share the loopback address, and local attackers have other means anyway.
    """
    family, _, rest = unquote(peer).partition(":")
    host = rest.rpartition(":")[0].strip("[]").partition("%")[0]
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return peer
    if family not in ("ipv4", "ipv6") or address.is_loopback:
        return peer
    return host if address.version == 4 else str(ipaddress.ip_network((int(address), 64), False))
