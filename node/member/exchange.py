"""Download, check and store the deltas that the relay requests (gossip/relay/relay.py).

They are checked in order of cost: size, name, hash, membership, signature, then decompression. They
are stored (storage/delta_store.py) before they are announced further.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence

import structlog

from shoal.compression.frame import FrameError
from shoal.consensus.pbft.effects import Submitted
from shoal.gossip.delta import (
    BLOB_OVERHEAD_BYTES,
    Delta,
    DeltaHeader,
    DeltaKey,
    DeltaReference,
    EquivocationError,
)
from shoal.gossip.errors import GossipError
from shoal.gossip.relay.relay import SLOW_BYTES_PER_S, Relay
from shoal.gossip.relay.relay_events import (
    Announce,
    Arriving,
    DeltasNeeded,
    Event,
    Fetch,
    FetchFailed,
    Held,
    LinkUp,
    Refused,
    SendHeight,
    SendSummary,
    Unwanted,
)
from shoal.gossip.relay.topology import is_large
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import short
from shoal.node.identity.signed_statements import delta_statement, eviction
from shoal.node.member.calls import Add, Download, Keep, Load
from shoal.node.member.events import Blame, SendMessage
from shoal.node.member.procedures import Procedure, Procedures
from shoal.node.member.views import Model
from shoal.node.network import transfers
from shoal.node.network.link_messages import SMALL_DELTA_BYTES_MAX, Announced, SummaryMessage

log = structlog.get_logger()

# The delta is valid but of no use here, so its sender is not to blame.
USELESS = frozenset({"stale", "replayed", "future", "too-many-pending"})
# The most small deltas in one request, and their total size in a small and in a large mesh. Votes
# may wait behind a reply, which is worth it only where there are many deltas.
PER_REQUEST_MAX = 16
REQUEST_BYTES, LARGE_REQUEST_BYTES = 32 << 10, 2 * SMALL_DELTA_BYTES_MAX


def deltas_per_request(model: Model) -> int:
    """How many deltas of the current size one request fetches; 1 if each needs its own stream."""
    # Two, since secure aggregation alternates between large and small messages.
    usual_bytes = model.rule.cut_bytes(model.conditions, 2) / 2 + BLOB_OVERHEAD_BYTES
    request_bytes = (
        LARGE_REQUEST_BYTES if is_large(len(model.conditions.members)) else REQUEST_BYTES
    )
    return max(1, min(PER_REQUEST_MAX, int(request_bytes / usual_bytes)))


class Exchange:
    """One member's part in spreading deltas."""

    def __init__(
        self, run: Procedures, relay: Relay, model: Model, vote: Callable[[Submitted], None]
    ) -> None:
        self._run, self._relay, self._model, self._vote = run, relay, model, vote
        self.fetching = 0
        self.refused = Counter[str]()
        # The deltas still missing from each cut that a procedure is waiting for.
        self._awaited: dict[object, set[DeltaReference]] = {}
        # The downloads that have brought data and go on, and when they last did.
        self._arriving: dict[tuple[bytes, DeltaKey], float] = {}

    @property
    def missing(self) -> int:
        """Number of deltas that are known to exist but not here."""
        return self._relay.missing

    @property
    def neighbours(self) -> tuple[bytes, ...]:
        """The linked peers that this member gossips with."""
        return self._relay.neighbours

    @property
    def due_at(self) -> float:
        """When the relay needs a Tick."""
        return self._relay.due_at

    def step(self, event: Event) -> None:
        """Hand an event to the relay."""
        if isinstance(event, Held):
            for lacking in self._awaited.values():
                lacking.discard(event.header.reference)
        elif isinstance(event, Arriving):
            self._arriving[event.peer, event.key] = self._run.now
        for effect in self._relay.step(self._run.now, event):
            match effect:
                case Announce(peer, items):
                    self._run.emit(SendMessage(peer, Announced(items)))
                case SendSummary(peer):
                    summary = SummaryMessage(self._model.height, self._model.index.summary())
                    self._run.emit(SendMessage(peer, summary))
                case SendHeight(peer):
                    self._run.emit(SendMessage(peer, SummaryMessage(self._model.height, {})))
                case Fetch(peer, items):
                    is_small = deltas_per_request(self._model) > 1
                    for item in items:
                        # The relay forgets a download when a link ends, but it need not fail.
                        if (peer, item.key) not in self._arriving:
                            self._run.attempt(self._fetch(Download(peer, item, is_small)))

    def ask_others(self, peer: bytes) -> None:
        """Request from other peers what a silent neighbour has not delivered, as if its link were
        new.
        """
        if peer in self._relay.peers:
            self.step(LinkUp(peer))

    def obtain(
        self, items: Sequence[DeltaReference], peer: bytes, seconds: float
    ) -> Procedure[bool]:
        """Fetch a cut's deltas, from its proposer first; returns whether all arrived.

        Gives up after `seconds` without progress, or if even the slowest link would be done.
        """
        waiter = object()
        lacking = self._awaited[waiter] = set(items)
        self.step(DeltasNeeded(tuple(items), peer))
        size = self._model.rule.cut_bytes(self._model.conditions, len(items) + 1)
        last_at = self._run.now + size * len(self.neighbours) / SLOW_BYTES_PER_S
        while True:
            began_at, count = self._run.now, len(lacking)
            arrived = yield from self._run.until(lambda: not lacking, seconds)
            has_advanced = len(lacking) < count or self._has_data_of(lacking, began_at)
            if arrived or not has_advanced or self._run.now > last_at:
                break
        del self._awaited[waiter]
        self.step(Unwanted(tuple(each.key for each in items if not self._is_awaited(each))))
        return arrived

    def _has_data_of(self, items: Collection[DeltaReference], since: float) -> bool:
        keys = {each.key for each in items}
        return any(key in keys and at > since for (_, key), at in self._arriving.items())

    def _is_awaited(self, item: DeltaReference) -> bool:
        return any(item in lacking for lacking in self._awaited.values())

    def _fetch(self, download: Download) -> Procedure[None]:
        peer, item = download.peer, download.item
        self.fetching += 1
        try:
            delta = yield from self._download(download)
            if delta.header.key != item.key or item.delta_id not in (b"", delta.header.id):
                raise PeerError(
                    "wrong-delta", "the peer sent a different delta from the one requested"
                )
            yield from self._take(delta)
        except transfers.FetchFailed as error:
            log.debug("fetch.failed", peer=short(peer), why=str(error))
            self.step(FetchFailed(peer, item.key))
        except (PeerError, GossipError, FrameError) as error:
            self.refused[error.reason] += 1
            if error.reason in USELESS:
                self.step(Refused(item.key))
                return
            log.warning("delta.refused", peer=short(peer), why=str(error))
            if not isinstance(error, FrameError):
                # A relay may forward a frame that it could not decode itself.
                self._run.emit(Blame(peer, error.reason))
            self.step(FetchFailed(peer, item.key))
        finally:
            self.fetching -= 1

    def _download(self, download: Download) -> Procedure[Delta]:
        try:
            return (yield from download)
        finally:
            self._arriving.pop((download.peer, download.item.key), None)

    def _take(self, delta: Delta) -> Procedure[None]:
        """Store a delta; one that a cut names is stored even if another has the same number."""
        header = delta.header
        try:
            if (yield from Add(delta)):
                return
            if self._model.index.get(header.key) is None:
                # It waits for a height that is not committed here yet.
                self.step(Refused(header.key))
                return
        except EquivocationError as error:
            self.refused["equivocation"] += 1
            log.warning("evidence", kind="two-deltas", signer=short(header.sender), why=str(error))
            yield from Keep(delta)
            yield from self._convict(error.first, delta)
        except GossipError as error:
            if error.reason not in USELESS or not self._is_awaited(header.reference):
                raise
            # Already settled, but a cut names it: store it for the check of that cut.
            yield from Keep(delta)
        self.step(Held(header))

    def _convict(self, known: DeltaHeader, rival: Delta) -> Procedure[None]:
        """Two deltas with the same number: both headers are signed, which is evidence."""
        first = yield from Load(known.reference)
        if first is not None:
            one, other = delta_statement(first), delta_statement(rival)
            self._vote(Submitted(eviction(known.sender, one, other)))
