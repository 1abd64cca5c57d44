"""Objections suspend a member, and a quorum of validators readmits it or restores a checkpoint."""

from dataclasses import replace

import pytest

from shoal.consensus.ledger.admission import Approval
from shoal.consensus.ledger.changes import NOBODY, TERM_HEIGHTS, Approve, Change, ChangeKind
from shoal.consensus.ledger.fields import Reader
from shoal.consensus.ledger.ledger import MEMBERS_MAX, Eviction, Ledger
from shoal.consensus.ledger.members import MemberRecord
from shoal.consensus.ledger.oversight import (
    COST_UNKNOWN,
    FORMER_MAX,
    OBJECTIONS_MAX,
    OBJECTIONS_PER_MEMBER,
    Oversight,
    Restore,
    Suspension,
    read_oversight,
)
from shoal.consensus.ledger.records import (
    Leave,
    operation_bytes,
    operation_digest,
    parse_operation,
)
from shoal.consensus.ledger.validators import Verifier
from shoal.consensus.pbft.validity import validate
from shoal.node.daemon.harm_status import differences
from tests.consensus.mesh import MESH_ID, Mesh

QUORUM = (1, 2, 3)


def key(number):
    return (number + 1).to_bytes(32, "big")


def ledger_of(count, *, without_data=(), has_oversight=True, approval=Approval.NEVER):
    """The first four members are validators."""
    members = [(key(n), MemberRecord("a:1", int(n not in without_data), 1)) for n in range(count)]
    validators = map(key, range(min(4, count)))
    ledger = Ledger.genesis(
        MESH_ID, members, validators, approval=approval, has_oversight=has_oversight
    )
    ledger.height = 10
    return ledger


def execute(ledger, operation):
    """Return why the ledger refuses an operation, or "". The ledger checks no signatures."""
    data = operation_bytes(replace(operation, signature=bytes(64)))
    # Its own rules must stop a replay, even after it has forgotten the operation's digest.
    ledger.recent.clear()
    result = ledger.execute(ledger.sequence + 1, parse_operation(data), operation_digest(data))
    return getattr(result, "reason", "")


def votes(ledger, change, *voters):
    approvals = (
        Approve(change=change, epoch=ledger.epoch.number, validator=key(n)) for n in voters
    )
    return [execute(ledger, each) for each in approvals]


def suspend(number=0, *, term=0, height=5):
    return Change(ChangeKind.SUSPEND, key(number), term=term, height=height)


def restore(member=NOBODY, *, number=1, height=5):
    return Change(ChangeKind.RESTORE, member, term=number, height=height)


@pytest.mark.parametrize(("members", "needed"), [(4, 3), (5, 3), (7, 5)])
def test_more_than_two_thirds_of_the_others_suspend_a_member(members, needed):
    ledger = ledger_of(members)
    for objector in range(1, needed + 1):
        assert key(0) in ledger.contributors
        assert votes(ledger, suspend(), objector) == [""]
    assert ledger.contributors.keys() == ledger.members.keys() - {key(0)}
    assert key(0) in ledger.members.keys() & ledger.coming_validators()


def test_one_objector_cannot_choose_the_height_to_restore():
    ledger = ledger_of(4)
    for objector, height in ((1, 0), (2, 6), (3, 7)):
        votes(ledger, suspend(height=height), objector)
    assert ledger.oversight.suspended == {key(0): Suspension(3, 6, 0)}


def test_only_other_members_with_data_judge():
    ledger = ledger_of(7, without_data=(4, 5, 6))
    assert votes(ledger, suspend(), 0, 4, 99) == ["not-a-judge"] * 3
    votes(ledger, suspend(), 1, 2, 3)
    assert key(0) not in ledger.contributors


@pytest.mark.parametrize("ledger", [ledger_of(3), ledger_of(4, without_data=(3,))])
def test_two_judges_are_too_few(ledger):
    assert votes(ledger, suspend(), 1) == ["not-a-judge"]


def test_a_suspended_member_does_not_judge_and_is_not_judged_again():
    ledger = ledger_of(5)
    votes(ledger, suspend(), 1, 2, 3)
    assert votes(ledger, suspend(1, term=1), 0) == ["not-a-judge"]
    assert votes(ledger, suspend(term=1), 4) == ["suspended-already"]


def test_the_objection_of_a_member_that_has_left_does_not_count():
    ledger = ledger_of(5)
    votes(ledger, suspend(), 4)
    assert not execute(ledger, Leave(member=key(4), time_ms=1))
    votes(ledger, suspend(), 1, 2)
    assert key(0) in ledger.contributors


def test_an_objection_counts_once_and_must_fit_the_ledger():
    ledger = ledger_of(4)
    assert votes(ledger, suspend(), 1, 1) == ["", "already-approved"]
    assert votes(ledger, suspend(height=4), 1) == ["already-approved"]
    assert votes(ledger, suspend(99), 1) == ["not-a-member"]
    assert votes(ledger, suspend(height=11), 2) == ["future-height"]


def test_objections_expire_with_their_term():
    ledger = ledger_of(4)
    votes(ledger, suspend(), 1, 2)
    ledger.oversight.committed(TERM_HEIGHTS - 1, (), ledger.members)
    assert len(ledger.oversight.objectors(key(0))) == 2
    ledger.oversight.committed(TERM_HEIGHTS, (), ledger.members)
    assert votes(ledger, suspend(), 1, 2, 3) == ["wrong-term"] * 3
    assert votes(ledger, suspend(term=1), 3) == [""]
    assert key(0) in ledger.contributors


def test_a_quorum_readmits_a_member_and_old_objections_cannot_be_replayed():
    ledger, admit = ledger_of(4), Change(ChangeKind.ADMIT, key(0))
    votes(ledger, suspend(), 1, 2, 3)
    votes(ledger, admit, 0, 1)
    assert key(0) not in ledger.contributors
    votes(ledger, admit, 2)
    assert key(0) in ledger.contributors
    assert votes(ledger, suspend(), 1, 2, 3) == ["wrong-term"] * 3
    assert votes(ledger, admit, 3) == ["no-approval-needed"]


def test_objections_have_limits():
    ledger = ledger_of(OBJECTIONS_PER_MEMBER + 2)
    reasons = [votes(ledger, suspend(n), 0)[0] for n in range(1, OBJECTIONS_PER_MEMBER + 2)]
    assert reasons == [""] * OBJECTIONS_PER_MEMBER + ["too-many-objections"]
    ledger.oversight.objections = {(key(2), key(100 + n)): 0 for n in range(OBJECTIONS_MAX)}
    assert votes(ledger, suspend(), 1) == ["too-many-objections"]


def test_the_height_before_a_first_delta_is_kept_for_members_and_some_former_ones():
    record, former = Oversight(), [key(n) for n in range(1, FORMER_MAX + 2)]
    record.committed(3, [key(0)], {key(0)})
    record.committed(4, [key(0), *former], {key(0)})
    assert record.clean == {key(0): 2} | dict.fromkeys(former[1:], 3)


def test_a_quorum_of_validators_decides_each_restore_once():
    ledger = ledger_of(5)
    assert votes(ledger, restore(), 1, 2, 4) == ["", "", "wrong-epoch"]
    assert ledger.last_restore == Restore()
    votes(ledger, restore(), 3)
    assert (ledger.last_restore, len(ledger.members)) == (Restore(1, 5), 5)
    assert votes(ledger, restore(), *QUORUM) == ["wrong-restore"] * 3
    assert votes(ledger, restore(number=3), 1) == ["wrong-restore"]
    assert votes(ledger, restore(number=2, height=11), 1) == ["future-height"]
    votes(ledger, restore(number=2, height=0), *QUORUM)
    assert ledger.last_restore == Restore(2, 0)


def test_a_restore_expels_the_member_that_it_names():
    ledger = ledger_of(5)
    votes(ledger, suspend(4), 1, 2, 3)
    assert votes(ledger, restore(key(99)), 1) == ["not-a-member"]
    votes(ledger, restore(key(4)), *QUORUM)
    assert ledger.last_restore == Restore(1, 5)
    assert ledger.evictions() == {key(4): Eviction.PEOPLE}
    assert not ledger.oversight.suspended


def test_a_restore_cannot_expel_the_last_validator():
    assert votes(ledger_of(1), restore(key(0)), 0) == ["last-validator"]


@pytest.mark.parametrize("change", [suspend(), restore(), restore(key(0))])
def test_a_stored_ledger_keeps_its_snapshot_until_an_operation_needs_oversight(change):
    ledger = ledger_of(4, has_oversight=False)
    ledger.oversight.committed(TERM_HEIGHTS, [key(1)], ledger.members)
    assert ledger.snapshot()[0] == 3
    assert Ledger.restore(ledger.snapshot()).oversight == ledger.oversight
    assert votes(ledger, change, 1, 2, 3) == [""] * 3
    assert ledger.snapshot()[0] == 5 and ledger.oversight.clean == {key(n): 0 for n in range(4)}
    assert Ledger.restore(ledger.snapshot()).oversight == ledger.oversight
    assert ledger.oversight.suspended or ledger.last_restore == Restore(1, 5)


def test_a_member_that_is_no_validator_may_sign_only_an_objection():
    mesh = Mesh(4, 1)
    verifier = Verifier(mesh.validators, mesh.keyring.verify)
    objection, vote = (
        parse_operation(mesh.approve(each, 4, epoch=0)) for each in (suspend(), restore())
    )
    assert validate(objection, verifier) is None
    assert validate(replace(objection, change=suspend(height=4)), verifier)
    assert validate(vote, verifier) == "not-a-validator"


@pytest.mark.parametrize(("approval", "version"), [(Approval.NEVER, 5), (Approval.LIMITED, 6)])
def test_a_snapshot_has_the_whole_record(approval, version):
    ledger = ledger_of(5, approval=approval)
    votes(ledger, restore(), *QUORUM)
    votes(ledger, suspend(), 1, 2, 3)
    assert votes(ledger, suspend(1, term=1), 2) == [""]
    ledger.oversight.committed(3, [key(2), key(1)], ledger.members)
    snapshot = ledger.snapshot()
    assert snapshot[0] == version
    assert Ledger.restore(snapshot).oversight == ledger.oversight


def test_a_snapshot_can_be_read_after_a_full_mesh_has_replaced_all_its_members():
    record = Oversight()
    for height in range(1, 4):
        members = {key(MEMBERS_MAX * height + n) for n in range(MEMBERS_MAX)}
        record.committed(height, sorted(members), members)
    ledger = ledger_of(4)
    ledger.oversight = record
    assert Ledger.restore(ledger.snapshot()).oversight == record


def report(number=0, *, height=5, cost=100):
    return Change(ChangeKind.REPORT, key(number), height=height, cost=cost)


def costs(ledger):
    return [(each.reports, each.cost) for each in differences(ledger, {})]


def test_reports_name_a_member_and_its_cost_but_never_suspend_it():
    ledger = ledger_of(6)
    votes(ledger, report(cost=900), 5)
    assert not costs(ledger)
    votes(ledger, report(cost=COST_UNKNOWN), 1)
    votes(ledger, report(), 2, 3, 4)
    assert costs(Ledger.restore(ledger.snapshot())) == [(5, 0.1)]
    assert key(0) in ledger.contributors
    assert not execute(ledger, Leave(member=key(0), time_ms=1))
    assert not ledger.oversight.reports


def test_a_report_can_be_withdrawn_but_not_replayed():
    ledger = ledger_of(4)
    votes(ledger, report(), 1, 2)
    assert votes(ledger, report(height=6, cost=0), 1) == [""]
    assert votes(ledger, report(), 1, 0) == ["stale-height", "not-a-judge"]
    assert votes(ledger, report(height=11), 3) == ["future-height"]
    assert votes(ledger, report(cost=1001), 3) == ["bad-change"]
    assert not costs(ledger)


def test_one_member_cannot_fill_the_ledger_with_reports():
    ledger = ledger_of(OBJECTIONS_PER_MEMBER + 2)
    reasons = [votes(ledger, report(n + 1), 0)[0] for n in range(OBJECTIONS_PER_MEMBER + 1)]
    assert reasons == [""] * OBJECTIONS_PER_MEMBER + ["too-many-reports"]
    assert votes(ledger, report(1, height=6), 0) == [""]


def test_a_quorum_sets_a_member_aside_and_can_admit_it_again():
    ledger, aside = ledger_of(5), Change(ChangeKind.SET_ASIDE, key(0), term=1, height=2)
    votes(ledger, report(), 1, 2)
    assert votes(ledger, aside, 4, 1, 2) == ["wrong-epoch", "", ""]
    assert key(0) in ledger.contributors
    assert votes(ledger, aside, 3, 0) == ["", "wrong-restore"]
    assert key(0) in ledger.coming_validators() - ledger.contributors.keys()
    assert ledger.last_restore == Restore(1, 2) and not ledger.oversight.reports
    votes(ledger, Change(ChangeKind.ADMIT, key(0)), *QUORUM)
    assert key(0) in ledger.contributors
    assert votes(ledger_of(1), aside, 0) == ["last-contributor"]


def test_a_collapse_suspends_nobody_and_asks_for_one_restore():
    ledger, collapse = ledger_of(4), Change(ChangeKind.SUSPEND, NOBODY, term=0, height=5)
    assert votes(ledger, collapse, 0, 1, 2) == [""] * 3
    record = ledger.oversight
    assert len(ledger.contributors) == 4 and record.causes(1) == {NOBODY: Suspension(3, 5, 0)}
    assert votes(ledger, replace(collapse, term=record.term), 3) == ["suspended-already"]
    votes(ledger, restore(), *QUORUM)
    assert record.undoes_collapse and not record.causes(2)
    assert read_oversight(Reader(record.to_bytes())).collapse == record.collapse
