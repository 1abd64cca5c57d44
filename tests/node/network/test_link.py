"""Two ends of a link over queues: batches, small deltas and silence."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from shoal.node.common.counters import Meters
from shoal.node.common.errors import PeerError
from shoal.node.network.link import PINGS_MAX, Link
from shoal.node.network.link_messages import (
    FRAMES,
    PUSHED_BYTES_MAX,
    SMALL_DELTA_BYTES_MAX,
    Announced,
    DeltasSent,
    Frame,
    Ping,
    SentDelta,
    SummaryMessage,
    make_frame,
    pack,
    parse_frame,
    unpack,
)
from shoal.node.network.peer_limits import PeerLimits
from shoal.node.network.peer_record import PeerRecord
from shoal.node.network.transfers import FetchFailed, NotHeld

MEMBER = bytes(32)
STORED = {number: bytes([number]) * 1000 for number in range(1, 101)}
STORED[200] = bytes(SMALL_DELTA_BYTES_MAX + 1)


class End:
    """A link, and the stream that it runs on."""

    def __init__(self, blame=pytest.fail):
        self.inbox, self.written, self.messages, self.other = asyncio.Queue(), [], [], None
        self.record, self.meters = PeerRecord(), Meters()
        self.link = Link(
            MEMBER,
            self,
            good_until=0.0,
            record=self.record,
            meters=self.meters,
            limits=PeerLimits(),
            load_delta=self.load,
        )
        self.task = asyncio.create_task(self.link.run(self.messages.append, blame))

    async def load(self, member, sequence, delta_id):
        return STORED.get(sequence)

    async def read(self):
        return FRAMES.receive(await self.inbox.get())

    async def write(self, frame):
        self.written.append(frame)
        if self.other is not None:
            self.other.inbox.put_nowait(frame.SerializeToString())

    def fetch(self, sequence):
        return self.link.deltas.fetch((MEMBER, sequence, b""))


@asynccontextmanager
async def linked():
    one, other = End(), End()
    one.other, other.other = other, one
    yield one, other
    for end in (one, other):
        end.task.cancel()
    await asyncio.gather(one.task, other.task, return_exceptions=True)


async def settle():
    for _ in range(20):
        await asyncio.sleep(0)


def test_downloads_that_start_together_share_a_frame():
    async def story():
        async with linked() as (one, other):
            blobs = await asyncio.gather(*map(one.fetch, range(1, 101)))
            assert blobs == [STORED[number] for number in range(1, 101)]
            assert (len(one.written), len(other.written)) == (1, 1)

    asyncio.run(story())


def test_a_pushed_delta_is_taken_once_and_has_a_limit():
    async def story():
        async with linked() as (one, other):
            name, blob = (MEMBER, 1, bytes(32)), bytes(PUSHED_BYTES_MAX)
            other.link.queue.put(DeltasSent([SentDelta(name, blob, is_large=False)]))
            await settle()
            assert [one.link.deltas.pushed(name) for _ in range(2)] == [blob, None]
            with pytest.raises(PeerError, match="too large"):
                parse_frame(make_frame(DeltasSent([SentDelta(name, blob + b"x", is_large=False)])))

    asyncio.run(story())


def test_a_large_delta_is_left_to_a_stream_and_a_missing_one_fails():
    async def story():
        async with linked() as (one, _):
            assert await one.fetch(200) is None
            with pytest.raises(NotHeld):
                await one.fetch(300)

    asyncio.run(story())


@pytest.mark.parametrize(
    "data",
    [
        b"\xff" * 300,
        Frame(consensus=[bytes(300)], ping=make_frame(Ping(1)).ping).SerializeToString(),
    ],
    ids=["not protobuf", "two types in one frame"],
)
def test_an_invalid_frame_counts_as_received_bytes(data):
    async def story():
        reasons = []
        end = End(blame=reasons.append)
        end.inbox.put_nowait(data)
        await settle()
        end.link.cut()
        await end.task
        assert len(reasons) == 1
        assert end.record.received_bytes == len(data)
        assert end.meters.received_bytes == {"invalid": len(data)}

    asyncio.run(story())


def test_a_download_fails_when_its_link_ends():
    async def story():
        async with linked() as (one, _):
            one.other = None
            download = asyncio.ensure_future(one.fetch(1))
            await settle()
            one.link.cut()
            with pytest.raises(FetchFailed, match="link ended"):
                await download

    asyncio.run(story())


def test_waiting_messages_travel_in_one_batch():
    async def story():
        async with linked() as (one, other):
            sent = [Announced(((MEMBER, number, bytes(32)),)) for number in (1, 2, 3)]
            for message in sent:
                one.link.queue.put(message)
            await settle()
            assert other.messages == sent and len(one.written) == 1

    asyncio.run(story())


def test_a_link_ends_after_unanswered_pings_however_long_the_silence_was():
    async def story():
        async with linked() as (one, other):
            one.link.heard_at -= 3600
            for _ in range(3 * PINGS_MAX):
                one.link.check(0.0)
                await settle()
            other.other = None
            for _ in range(PINGS_MAX):
                one.link.check(0.0)
            assert not one.link.is_cut
            one.link.check(0.0)
            with pytest.raises(PeerError, match="has sent nothing"):
                await one.task

    asyncio.run(story())


@pytest.mark.parametrize(("round_trip_ms", "heights"), [(1, [1, 1, 2]), (500, [1, 2])])
def test_a_slow_link_leaves_out_a_summary_that_has_no_news(round_trip_ms, heights):
    async def story():
        async with linked() as (one, other):
            one.record.round_trip_ms = round_trip_ms
            for height in 1, 1, 2:
                one.link.send(SummaryMessage(height, {}))
            await settle()
            assert [each.committed_height for each in other.messages] == heights

    asyncio.run(story())


def test_a_batch_holds_neither_a_batch_nor_anything_beside_it():
    ping = make_frame(Ping(1))
    for frame in (pack([pack([ping, ping]), ping]), Frame(batch=[b""], ping=ping.ping)):
        with pytest.raises(PeerError, match="a batch is nested"):
            [*map(parse_frame, unpack(frame))]
