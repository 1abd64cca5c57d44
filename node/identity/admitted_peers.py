"""TLS credentials that accept connections from current members only.

gRPC asks for the roots before each handshake, from its own threads. It gets an immutable snapshot,
or "unchanged", which keeps a handshake at 2 ms whatever the number of members. A new snapshot also
invalidates the tickets for resuming older sessions.
"""

import asyncio
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

import grpc
import structlog

from shoal.node.common.signals import Signal, Watch
from shoal.node.identity.certificates import Leaf, issue_leaf, trust_anchor
from shoal.node.identity.identity import Identity

log = structlog.get_logger()

# Seconds between checks of what changes with time alone, such as the age of a leaf.
REFRESH_INTERVAL_S = 10.0
# A removed member stays connected this long, so that it receives the decision that removed it.
CUT_AFTER_S = 0.5
# A clock that goes back by more than this was reset, not merely adjusted.
SET_BACK_S = 60.0


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The certificates for the next handshake."""

    leaf: Leaf
    ids: frozenset[bytes]
    roots: bytes


class AdmittedPeers:
    """This node's leaf and the members it accepts, updated by `refresh`."""

    def __init__(
        self,
        identity: Identity,
        members: Callable[[], Collection[bytes]],
        *,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """members: the current ones; clock: seconds since 1970."""
        self.identity = identity
        self._members = members
        self._clock = clock
        # Empty at first: the members may not be known before the rest of the node is ready.
        self._snapshot = Snapshot(issue_leaf(identity, clock()), frozenset(), b"")
        # Called after each refresh, to recheck what depends on a leaf or a membership.
        self.watchers: list[Callable[[], None]] = []

    def now(self) -> float:
        """Current time in seconds since 1970, as used to judge leaves."""
        return self._clock()

    @property
    def leaf(self) -> Leaf:
        """The leaf for new connections."""
        return self._snapshot.leaf

    @property
    def ids(self) -> frozenset[bytes]:
        """The members accepted since the last refresh, and this node itself."""
        return self._snapshot.ids

    def admits(self, peer: bytes) -> bool:
        """Whether this node answers calls of `peer` now: only members and itself."""
        return peer == self.identity.node_id or peer in self._members()

    async def run(self, *changes: Signal, interval_s: float = REFRESH_INTERVAL_S) -> None:
        """Refresh after each of these signals and at intervals, until cancelled."""
        watch = Watch(*changes)
        while True:
            before = self.ids
            self._renew()
            if before - self.ids:
                await asyncio.sleep(CUT_AFTER_S)
            self._call_watchers()
            await watch.wait(interval_s)

    def refresh(self) -> None:
        """Update the members, and replace the leaf when it is due."""
        self._renew()
        self._call_watchers()

    def _call_watchers(self) -> None:
        for watcher in self.watchers:
            watcher()

    def _renew(self) -> None:
        leaf, now = self._snapshot.leaf, self._clock()
        # If the clock was ahead and has been corrected, peers see the old leaf as not yet valid.
        if now >= leaf.rotate_at or now < leaf.issued_at - SET_BACK_S:
            leaf = issue_leaf(self.identity, now)
            log.info("leaf.rotated", good_until=int(leaf.not_after))
        elif self._current_ids() == self._snapshot.ids:
            return
        self._snapshot = self._take(leaf)

    def _current_ids(self) -> frozenset[bytes]:
        # Includes its own id for its operator, whose commands use the node's key.
        return frozenset({*self._members(), self.identity.node_id})

    def _take(self, leaf: Leaf) -> Snapshot:
        ids = self._current_ids()
        return Snapshot(leaf, ids, b"".join(map(trust_anchor, sorted(ids))))

    def mutual_credentials(self) -> grpc.ServerCredentials:
        """For the members' port: both sides show a certificate."""
        return self._credentials(mutual=True)

    def join_credentials(self) -> grpc.ServerCredentials:
        """For the join port: only this node shows one, since a joining node is not a member yet."""
        return self._credentials(mutual=False)

    def _credentials(self, *, mutual: bool) -> grpc.ServerCredentials:
        self._renew()
        served = self._snapshot

        def configuration(snapshot: Snapshot) -> grpc.ServerCertificateConfiguration:
            chain = [(snapshot.leaf.key, snapshot.leaf.certificate)]
            roots = snapshot.roots if mutual else None
            return grpc.ssl_server_certificate_configuration(chain, roots)

        def fetch() -> Any:
            # Called by gRPC's own threads, one at a time.
            nonlocal served
            snapshot = self._snapshot
            same = snapshot.leaf is served.leaf and (snapshot.roots == served.roots or not mutual)
            if same:
                return None
            served = snapshot
            return configuration(snapshot)

        return grpc.dynamic_ssl_server_credentials(
            configuration(served), fetch, require_client_authentication=mutual
        )
