"""What waits for a neighbour that does not read is bounded in number and in bytes."""

import asyncio

from shoal.gossip.liveness.messages import Kind, Message
from shoal.node.network.link_messages import (
    FRAMES,
    Announced,
    ConsensusMessages,
    DeltasSent,
    Ping,
    SentDelta,
    pack,
    parse_frame,
    unpack,
)
from shoal.node.network.send_queue import (
    CONSENSUS_QUEUED_BYTES_MAX,
    CONSENSUS_QUEUED_MAX,
    GOSSIP_QUEUED_MAX,
    PINGS_QUEUED_MAX,
    SendQueue,
)


def drained(queue: SendQueue) -> list[bytes]:
    """Everything of consensus that waits."""

    async def take() -> list[bytes]:
        found: list[bytes] = []
        while queue._consensus:
            found += (await queue.take())[0].frame.consensus
        return found

    return asyncio.run(take())


def batch(queue: SendQueue) -> bytes:
    """The next batch as it is sent."""
    taken = asyncio.run(queue.take())
    assert all(0 <= size - frame.ByteSize() < 100 for frame, size in taken)
    return pack([each.frame for each in taken]).SerializeToString()


def test_the_oldest_goes_where_there_are_too_many() -> None:
    queue = SendQueue()
    for number in range(CONSENSUS_QUEUED_MAX + 10):
        queue.put(ConsensusMessages((number.to_bytes(4, "big"),)))
    found = drained(queue)
    assert len(found) == CONSENSUS_QUEUED_MAX
    assert found[0] == (10).to_bytes(4, "big")
    assert queue._consensus_bytes == 0


def test_the_oldest_goes_where_they_are_too_large() -> None:
    queue = SendQueue()
    for number in range(40):
        queue.put(ConsensusMessages((bytes([number]) * (1 << 20),)))
    found = drained(queue)
    assert sum(map(len, found)) == CONSENSUS_QUEUED_BYTES_MAX
    assert found[-1][0] == 39
    assert queue._consensus_bytes == 0


def test_pings_and_gossip_are_bounded_too() -> None:
    queue = SendQueue()
    for number in range(GOSSIP_QUEUED_MAX + 5):
        queue.put(Announced(((bytes(32), 1, bytes(32)),)))
        queue.put(Ping(number))
    assert (len(queue._gossip), len(queue._pings)) == (GOSSIP_QUEUED_MAX, PINGS_QUEUED_MAX)


def test_one_batch_holds_all_that_waits_with_consensus_first_and_probes_last():
    queue, reference = SendQueue(), (bytes(32), 1, bytes(32))
    messages = [
        ConsensusMessages((b"vote",)),
        Announced((reference,)),
        DeltasSent((SentDelta(reference, b"delta", False),)),
        Message(Kind.PROBE, 7),
    ]
    for message in reversed(messages):
        queue.put(message)
    sent = batch(queue)
    assert [*map(parse_frame, unpack(FRAMES.read(sent)))] == messages


def test_no_batch_exceeds_what_the_receiver_accepts():
    queue, reference = SendQueue(), (bytes(32), 1, bytes(32))
    for number in range(100):
        queue.put(ConsensusMessages((bytes(1 << 20),) * (number < 3) or (b"vote",)))
        queue.put(Announced((reference,) * (1024 if number % 10 == 0 else 1)))
        queue.put(DeltasSent((SentDelta(reference, bytes(32 << 10), False),) * 3))
        queue.put(Ping(number))
    while queue._pings:
        sent = batch(queue)
        assert [*map(parse_frame, unpack(FRAMES.read(sent)))]
