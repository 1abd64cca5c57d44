"""The driver's duty: nothing is said before what it rests on is durable, however many steps share a
transaction."""

import asyncio

import pytest

from shoal.consensus.ledger.certificate import Certificate
from shoal.consensus.ledger.ledger import Executed
from shoal.consensus.ledger.records import Null
from shoal.consensus.ledger.votes import VoteKind
from shoal.consensus.pbft.effects import Decided, Persist, Received
from shoal.node.common.counters import Meters
from shoal.node.daemon.driver import INBOX_BYTES_MAX, Driver, Worker
from shoal.node.member.events import Halt, SendMessage, SendVote
from shoal.node.member.member import Member
from shoal.node.network.link_messages import ConsensusMessages
from shoal.node.network.links import Links
from shoal.node.storage.database import Database
from tests.support.fakes import StandIn

PROOF = Certificate(VoteKind.COMMIT, 0, 0, 1, bytes(32), (0,), (bytes(64),))
DECIDED = Decided(1, Null(), b"", PROOF, Executed())
A, B, C = (SendVote((b"peer",), each) for each in (b"A", b"B", b"C"))


class Diary(StandIn, real=(Member, Worker, Database, Links)):
    """Stands in for member, worker, database and links, and writes down what they are asked."""

    def __init__(self, steps=()):
        self.steps, self.lines, self.meters = iter(steps), [], Meters()
        self.driver = Driver(self.step, worker=self, database=self, links=self, meters=self.meters)

    def step(self, now, event):
        return next(self.steps) if isinstance(event, Received) else []

    async def get_meta(self, key):
        return None

    def note(self, key, value):
        self.lines.append(key)

    async def persist(self, rows):
        self.lines.append("begin " + " ".join(sorted(key for key, _ in rows)))
        await asyncio.sleep(0)
        self.lines.append("durable")

    def send(self, peer, message):
        self.lines.append(message)

    def send_all(self, peers, message):
        self.lines += [f"say {data.decode()}" for data in message.messages]

    def notice(self, decided):
        self.lines.append(f"decided {decided.sequence}")


def diary_of(*steps):
    """What happens when a message for each step waits before the first one is looked at."""

    async def story():
        diary = Diary([*steps, [Halt(EOFError())]])
        diary.driver.received(b"peer", ConsensusMessages((b"",) * (len(steps) + 1)))
        with pytest.raises(EOFError):
            await diary.driver.run()
        await diary.driver.close()
        return diary.lines

    return asyncio.run(story())


def write(*keys):
    return Persist(tuple((key, b"1") for key in keys))


def test_steps_that_wait_together_share_a_transaction_before_any_of_them_speaks():
    lines = diary_of([write("a"), A], [B], [write("a", "c"), C])
    assert lines == ["begin a c", "durable", "say A", "say B", "say C"]


def test_a_step_that_writes_nothing_waits_for_no_disk():
    assert diary_of([A]) == ["say A"]


def test_only_votes_wait_for_the_disk():
    lines = diary_of([write("a"), A, SendMessage(b"peer", "alive")])
    assert lines == ["alive", "begin a", "durable", "say A"]


def test_a_decision_is_dealt_with_before_later_rows_are_written():
    lines = diary_of([write("a"), DECIDED], [write("b"), B])
    assert lines == ["begin a", "durable", "decided 1", "applied", "begin b", "durable", "say B"]


def test_one_sender_fills_its_own_share_of_the_inbox_and_no_more():
    async def story():
        diary = Diary()
        diary.driver.received(b"flooder", ConsensusMessages((bytes(1 << 20),) * 100))
        diary.driver.received(b"honest", ConsensusMessages((b"a vote",)))
        held = INBOX_BYTES_MAX >> 20
        assert diary.meters.rejected["inbox-full"] == 100 - held
        assert diary.driver.waiting == held + 1

    asyncio.run(story())
