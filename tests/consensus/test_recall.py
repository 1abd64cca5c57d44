"""What others hold from a key, against what its own disk knows."""

import random

import pytest

from shoal.consensus.ledger.votes import Vote, VoteKind
from shoal.consensus.pbft.messages import PrePrepare, encode
from shoal.consensus.pbft.state import Config
from shoal.consensus.recall import Recall, SeenVotes
from shoal.consensus.replica import Replica
from tests.simulation.cluster import build_cluster
from tests.simulation.plan import draw_plan

CLUSTER = build_cluster(draw_plan("heal", 2), random.Random(2))
ME = CLUSTER.identities[0]


def vote(view: int, sequence: int, *, kind: VoteKind = VoteKind.COMMIT, by=ME) -> Vote:
    unsigned = Vote(kind, 0, view, sequence, bytes(32), 0, b"")
    return Vote(
        kind, 0, view, sequence, bytes(32), 0, by.sign(unsigned.signed_bytes(CLUSTER.mesh_id))
    )


def recall(*known: Vote) -> Recall:
    rows = {
        f"replica/vote/0/{int(each.kind)}/{each.view}/{each.sequence}": each.digest + each.signature
        for each in known
    }
    config = Config(me=ME.public, observes=True)
    replica = Replica.restore(config, CLUSTER.genesis, rows, sign=ME.sign, verify=CLUSTER.verify)
    return Recall(ME.public, replica, rows, CLUSTER.verify)


def test_a_vote_that_the_disk_knows_is_explained_and_a_newer_one_is_not() -> None:
    memory = recall(vote(0, 1), vote(0, 2))
    assert memory.knows([encode(vote(0, 2))])
    assert not memory.knows([encode(vote(0, 2)), encode(vote(0, 3))])
    assert not memory.knows([encode(vote(1, 1))]), "a later view"


def test_what_somebody_else_signed_or_nobody_can_read_stops_no_one() -> None:
    other = CLUSTER.identities[1]
    assert recall().knows([encode(vote(0, 9, by=other)), b"", b"\x01", bytes(200), b"\x10" * 90])


def test_only_the_newest_vote_of_a_kind_is_kept_and_written_once() -> None:
    heard = SeenVotes({})
    proposal = PrePrepare(vote(0, 5, kind=VoteKind.PRE_PREPARE), bytes(5_000))
    for message in (vote(0, 4), vote(0, 7), vote(0, 5), proposal):
        heard.note(ME.public, encode(message))
    kept = {encode(vote(0, 7)), encode(proposal.vote)}
    assert set(heard.of(ME.public)) == kept, "a proposal without its operation"
    rows = {key: row for key, row in heard.unwritten().items() if row is not None}
    assert set(SeenVotes(rows).of(ME.public)) == kept and not heard.unwritten()


@pytest.mark.parametrize("data", [b"", b"\x03", b"\x15" + bytes(200), b"\x10" + bytes(1 << 18)])
def test_nothing_else_is_kept(data: bytes) -> None:
    heard = SeenVotes({})
    heard.note(ME.public, data)
    assert not heard.unwritten()


def test_a_validator_waits_for_a_quorum_and_others_for_one_that_is_honest() -> None:
    validators = CLUSTER.validators
    memory = recall()
    for key in validators.keys[1 : validators.quorum]:
        assert not memory.is_complete(validators)
        memory.answered(key)
    assert memory.is_complete(validators)
