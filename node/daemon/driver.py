"""The event loop of a member: it feeds in events and executes their effects (member/events.py).

Consensus events wait while the disk is busy, and then share one transaction, which is durable
before any later message is sent. All other events are handled immediately.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Protocol

from shoal.consensus.pbft.effects import (
    CancelTimer,
    Decided,
    Persist,
    Received,
    Restored,
    SetTimer,
    Started,
    Submitted,
    TimerFired,
)
from shoal.gossip.delta import DeltaReference
from shoal.gossip.liveness.messages import Message, ProbeReceived
from shoal.gossip.relay import relay_events as relay
from shoal.node.common.cancellation import cancel_and_wait
from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.daemon.message_capture import NOBODY, Capture, Direction
from shoal.node.member.calls import Call
from shoal.node.member.events import (
    Blame,
    Dial,
    Effect,
    Event,
    Finished,
    Halt,
    Immediate,
    InOrder,
    Notice,
    OfConsensus,
    Receiving,
    Recorded,
    SendMessage,
    SendVote,
    TickAt,
)
from shoal.node.member.voting import checkpoint_of
from shoal.node.network.link_messages import (
    Announced,
    ConsensusMessages,
    LinkMessage,
    StillReceiving,
    SummaryMessage,
)
from shoal.node.network.links import Links
from shoal.node.storage.database import Database

INBOX_MAX = 20_000
# Per sender, so that a flooding peer fills only its own share of the inbox.
INBOX_BYTES_MAX = 8 << 20
# Maximum number of events per transaction.
GROUP_MAX = 64
# Where the database keeps the last decision that was acted on.
APPLIED = "applied"
# The name of the timer for TickAt, and its delay: uvloop rounds times to whole milliseconds, and a
# tick that is early would be wasted.
TICK, TICK_DELAY_S = "tick", 0.002


class Worker(Protocol):
    """The rest of a node."""

    async def perform(self, call: Call[Any], feed: Callable[[Event], None]) -> object:
        """Run a call, which may report events to `feed` while it runs."""

    def notice(self, what: Notice | Decided) -> None:
        """Handle a notice, or a decision that is already on disk."""


class Driver:
    """Drives the member whose state machine is `step`."""

    def __init__(
        self,
        step: Callable[[float, Event], Iterable[Effect]],
        *,
        worker: Worker,
        database: Database,
        links: Links,
        meters: Meters,
        capture: Capture | None = None,
    ) -> None:
        self._step, self._worker, self._database = step, worker, database
        self._links, self._meters, self._capture = links, meters, capture
        self._loop = asyncio.get_running_loop()
        # Events that arrived before the start; None once it has started.
        self._early: list[Event] | None = []
        self._inbox = deque[OfConsensus]()
        self._inbox_bytes = Counter[bytes]()
        self._in_order = deque[InOrder]()
        self._wake = asyncio.Event()
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._calls: set[asyncio.Task[None]] = set()
        self._error: Exception | None = None
        self._has_ended = False
        meters.downloads.on_slow = lambda: self.feed(Receiving(is_own=True))

    # --- events ---------------------------------------------------------------------------------

    @property
    def waiting(self) -> int:
        """Number of events in the inbox."""
        return len(self._inbox)

    def feed(self, event: Event) -> None:
        """Have the member handle an event now."""
        if self._early is not None:
            self._early.append(event)
        elif not self._has_ended:
            effects = [*self._step(self._loop.time(), event)]
            # Queue these first, because executing another effect may cause the next event.
            self._in_order.extend(each for each in effects if isinstance(each, InOrder))
            for each in effects:
                if not isinstance(each, InOrder):
                    self._start(each)
            if self._in_order:
                self._wake.set()

    def submit(self, operation: bytes) -> None:
        """Request that an operation is ordered."""
        if self._has_capacity():
            self._queue(Submitted(operation))

    def received(self, peer: bytes, message: LinkMessage) -> None:
        """Take a neighbour's message; raises PeerError."""
        match message:
            case ConsensusMessages(messages):
                for data in messages:
                    self._record(Direction.RECEIVED, peer, data)
                    if self._has_capacity(self._inbox_bytes[peer] + len(data)):
                        self._inbox_bytes[peer] += len(data)
                        self._queue(Received(peer, data))
            case Message():
                self.feed(ProbeReceived(peer, message))
            case Announced(deltas):
                self.feed(relay.Announced(peer, tuple(DeltaReference(*each) for each in deltas)))
            case StillReceiving():
                self._links.record(peer).receiving_at = self._loop.time()
                self.feed(Receiving(is_own=False))
            case SummaryMessage(height, members):
                self._links.record(peer).committed_height = height
                self.feed(relay.SummaryReceived(peer, members, height))
            case _:
                raise PeerError(
                    "malformed-message",
                    "the peer sent a handshake frame after the handshake had finished",
                )

    def _has_capacity(self, sender_bytes: int = 0) -> bool:
        """Messages are resent until answered, so a full inbox only costs time."""
        if len(self._inbox) < INBOX_MAX and sender_bytes <= INBOX_BYTES_MAX:
            return True
        self._meters.rejected["inbox-full"] += 1
        return False

    def _queue(self, event: OfConsensus) -> None:
        self._inbox.append(event)
        self._wake.set()

    # --- the loop -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run until cancelled. Raises the error that stops the member."""
        try:
            applied = int.from_bytes(await self._database.get_meta(APPLIED) or b"", "big")
            early, self._early = self._early or [], None
            for event in (Started(applied), *early):
                self.feed(event)
            while self._error is None:
                await self._work()
            raise self._error
        finally:
            self._has_ended = True

    def _tick(self) -> None:
        try:
            self.feed(relay.Tick())
        except Exception as error:  # The loop would only log it.
            self._halt(error)

    async def _work(self) -> None:
        if not self._inbox and not self._in_order:
            self._wake.clear()
            await self._wake.wait()
        for _ in range(min(GROUP_MAX, len(self._inbox))):
            event = self._inbox.popleft()
            if isinstance(event, Received):
                self._inbox_bytes[event.sender] -= len(event.data)
            self.feed(event)
        while self._in_order:
            rows, effects = self._next_group()
            if rows:
                await self._database.persist(rows.items())
            for effect in effects:
                await self._execute(effect)

    def _next_group(self) -> tuple[dict[str, bytes | None], list[InOrder]]:
        """Return the rows of one transaction and the effects that wait for it.

        Rows after a decision go into the next transaction, so they never get ahead of APPLIED.
        """
        rows: dict[str, bytes | None] = {}
        effects: list[InOrder] = []
        decides = False
        while self._in_order and not (decides and isinstance(self._in_order[0], Persist)):
            effect = self._in_order.popleft()
            if isinstance(effect, Persist):
                rows.update(effect.rows)
            else:
                effects.append(effect)
                decides |= isinstance(effect, Decided | Restored)
        return rows, effects

    async def close(self) -> None:
        """Stop timers and calls; after this nothing here uses the database."""
        self._early, self._has_ended = None, True
        for timer in self._timers.values():
            timer.cancel()
        if self._capture is not None:
            # Links are closed later, so messages may still arrive.
            self._capture.close()
            self._capture = None
        await cancel_and_wait(*self._calls)

    # --- effects --------------------------------------------------------------------------------

    def _start(self, effect: Immediate) -> None:
        match effect:
            case SendMessage(peer, message):
                self._links.send(peer, message)
            case Call():
                self._spawn(self._perform(effect))
            case TickAt(at):
                if TICK in self._timers:
                    self._timers[TICK].cancel()
                self._timers[TICK] = self._loop.call_at(at + TICK_DELAY_S, self._tick)
            case Dial(targets, is_large):
                self._links.dial(targets, is_large=is_large)
            case Blame(peer, reason):
                self._links.blame(peer, reason)
            case Halt(error):
                self._halt(error)
            case _:
                self._worker.notice(effect)

    async def _execute(self, effect: InOrder) -> None:
        match effect:
            case SendVote(peers, data, is_broadcast):
                for peer in (NOBODY,) if is_broadcast else peers:
                    self._record(
                        Direction.BROADCAST if is_broadcast else Direction.SENT, peer, data
                    )
                self._links.send_all(peers, ConsensusMessages((data,)))
            case SetTimer(name) | CancelTimer(name):
                if name in self._timers:
                    self._timers.pop(name).cancel()
                if isinstance(effect, SetTimer):
                    self._timers[name] = self._loop.call_at(
                        effect.at_ms / 1000, self._queue, TimerFired(name)
                    )
            case Decided():
                await self._decided(effect)
            case Restored(ledger):
                await self._database.put_meta(APPLIED, ledger.sequence.to_bytes(8, "big"))
                self.feed(Recorded(ledger.height))

    async def _decided(self, decided: Decided) -> None:
        if self._capture is not None:
            self._capture.decided(decided.certificate)
        if (record := checkpoint_of(decided)) is not None:
            certificate = decided.certificate.to_bytes()
            await self._database.put_cut(record.height, decided.operation_bytes, certificate)
            self.feed(Recorded(record.height))
        self._worker.notice(decided)
        # Not awaited: after a crash, decisions since the last transaction are repeated.
        self._database.note(APPLIED, decided.sequence.to_bytes(8, "big"))

    async def _perform(self, call: Call[Any]) -> None:
        try:
            result = await self._worker.perform(call, self.feed)
        except Exception as error:  # The procedure that started the call handles its errors.
            self.feed(Finished(call, error=error))
        else:
            self.feed(Finished(call, result))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._calls.add(task)
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._calls.remove(task)
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._halt(error)

    def _halt(self, error: Exception) -> None:
        self._error, self._has_ended = self._error or error, True
        self._wake.set()

    def _record(self, direction: Direction, peer: bytes, data: bytes) -> None:
        """Record a message for an audit before it has any effect."""
        if self._capture is not None:
            self._capture.write(direction, peer, data)
