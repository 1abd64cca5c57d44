"""Which process of a key is the current one, and how the other comes to know."""

from contextlib import suppress
from pathlib import Path

import pytest

from shoal.node.common.errors import PeerError
from shoal.node.identity.boots import Boots
from shoal.node.identity.identity import Identity

MESH = bytes(32)


@pytest.fixture
def key(tmp_path: Path) -> Identity:
    return Identity.create(tmp_path / "identity.key")


@pytest.fixture
def member(tmp_path: Path) -> Boots:
    return _process(Identity.create(tmp_path / "member.key"), 1)


def _process(key: Identity, count: int) -> Boots:
    return Boots(key, MESH, count)


def _refusal(member: Boots, key: Identity, process: Boots, *, answers: bool = False) -> PeerError:
    with pytest.raises(PeerError) as refused:
        member.check(key.node_id, process.own, answers=answers)
    return refused.value


def test_a_copy_is_refused_while_the_original_answers(key: Identity, member: Boots) -> None:
    original, copy = _process(key, 7), _process(key, 8)
    member.check(key.node_id, original.own, answers=False)
    refused = _refusal(member, key, copy, answers=True)
    assert refused.reason == "key-in-use"
    copy.note_rival(refused.proof)
    assert copy.rival is not None and (copy.rival.count, copy.successor) == (7, None)
    # The first has nothing to learn from its own words, and may start again.
    original.note_rival(refused.proof)
    assert (original.rival, original.successor) == (None, None)
    member.check(key.node_id, original.own, answers=True)
    member.check(key.node_id, _process(key, 8).own, answers=False)


def test_a_backup_with_the_same_start_number_is_refused(key: Identity, member: Boots) -> None:
    member.check(key.node_id, _process(key, 7).own, answers=False)
    refused = _refusal(member, key, backup := _process(key, 7))
    assert refused.reason == "two-processes"
    backup.note_rival(refused.proof)
    assert backup.rival is not None and backup.rival.count == 7


def test_everybody_keeps_the_same_one_of_two_that_started_at_once(
    key: Identity, tmp_path: Path
) -> None:
    twins = [_process(key, 7) for _ in range(2)]
    kept = set()
    for number in range(2):
        witness = _process(Identity.create(tmp_path / f"{number}.key"), 1)
        for twin in (twins[number], twins[1 - number], twins[number]):
            with suppress(PeerError):
                witness.check(key.node_id, twin.own, answers=True)
                last = twin.own
        kept.add(last)
    assert len(kept) == 1


def test_a_process_that_was_replaced_is_shown_its_successor(key: Identity, member: Boots) -> None:
    old, new = _process(key, 3), _process(key, 4)
    member.check(key.node_id, old.own, answers=False)
    member.check(key.node_id, new.own, answers=False)
    refused = _refusal(member, key, old)
    assert refused.reason == "stale-boot"
    old.note_rival(refused.proof)
    assert old.successor is not None and old.successor.count == 4


def test_nobody_can_stop_a_process_with_anything_else(key: Identity, member: Boots) -> None:
    """Somebody else's boots and forgeries; its own past counts only if all members refuse it."""
    now, past = _process(key, 5), _process(key, 4)
    forged = bytearray(_process(key, 6).own)
    forged[-1] ^= 1
    for shown in (member.own, bytes(forged), b"", b"\x02" * 5000):
        now.note_rival(shown)
    assert (now.rival, now.successor) == (None, None)
    now.note_rival(past.own)
    assert now.successor is None
