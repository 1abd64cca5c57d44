"""Nodes that one member has invited count as one site."""

import json
from dataclasses import replace

import pytest

from shoal.consensus.ledger.admission import Approval
from shoal.consensus.ledger.ledger import Executed, Ledger
from shoal.consensus.ledger.records import Leave, operation_bytes, parse_operation
from shoal.jobs.core.job import Job
from shoal.jobs.core.parties import (
    Inviters,
    inviters_of,
    keep_inviters,
    parties_of,
    statement,
)
from shoal.jobs.core.records import DOMAIN, Accept, Start, parse_record
from tests.consensus.test_admission import by, key, ledger_with
from tests.consensus.test_invitations import MESH, execute, joins
from tests.jobs.made_up import IDS, KEYS, after, lone_site, proposal
from tests.jobs.test_consent import with_policy

INITIAL = [each.hex() for each in MESH.keys[:4]]
ANN, BOB, EVE = (key(each).hex() for each in ("ann", "bob", "eve"))


@pytest.fixture
def jobs(tmp_path):
    return lone_site(tmp_path / "mesh")


@pytest.fixture
def ledger():
    """Member 0 has invited ann, who has invited bob. Member 1 has invited eve."""
    found = ledger_with(Approval.NEVER)
    for name, invitation in (
        ("ann", MESH.invitation(0)),
        ("bob", by("ann")),
        ("eve", MESH.invitation(1)),
    ):
        assert joins(found, name, invitation) == ""
    return found


def stated(jobs, ledger, asked, vouched=()):
    keep_inviters(jobs.site.directory, Inviters.of(Ledger.restore(ledger.snapshot()), INITIAL))
    return statement(with_policy(jobs, independent_sites=[*vouched]), asked, INITIAL[3])


def test_a_site_counts_as_the_initial_or_vouched_member_that_brought_it(jobs, ledger):
    asked = [*INITIAL, ANN, BOB, EVE]
    assert stated(jobs, ledger, asked) == {ANN: INITIAL[0], BOB: INITIAL[0], EVE: INITIAL[1]}
    assert stated(jobs, ledger, asked, [ANN, EVE]) == {BOB: ANN}
    assert stated(jobs, ledger, asked, ["*"]) == {}


def test_leaving_and_returning_hides_no_inviter(jobs, ledger):
    assert execute(ledger, operation_bytes(Leave(member=key("ann"), time_ms=5))) == Executed()
    assert stated(jobs, ledger, [BOB]) == {BOB: INITIAL[0]}
    assert joins(ledger, "ann", MESH.invitation(2), time_ms=6) == ""
    assert stated(jobs, ledger, [ANN, BOB]) == {ANN: INITIAL[0], BOB: INITIAL[0]}


def test_a_stored_join_gives_the_same_ledger_and_counts_with_all_possible_inviters(jobs):
    ledger = ledger_with(Approval.NEVER)
    for name, inviter in (("ann", 0), ("eve", 1)):
        join = parse_operation(MESH.join(name, invitation=MESH.invitation(inviter)))
        assert execute(ledger, operation_bytes(replace(join, records_inviter=False))) == Executed()
        if name == "ann":
            assert stated(jobs, ledger, [*INITIAL, ANN]) == {ANN: INITIAL[0]}
    assert ledger.snapshot()[0] == 3
    first, second = sorted(INITIAL[:2])
    assert stated(jobs, ledger, [*INITIAL, ANN, EVE]) == dict.fromkeys((ANN, EVE, second), first)


def test_a_site_that_the_ledger_lacks_counts_as_the_proposer(jobs):
    assert statement(jobs.site, [jobs.site.id, ANN, BOB], ANN) == {BOB: ANN}


def started_with(*statements):
    job = Job("trial", [proposal(kind="analysis", draft=None)])
    for site, each in enumerate(statements):
        job = after(job, site, Accept(invited_by=each))
    return after(job, 0, Start(accepted=[each.id for each in job.ready(())]))


def test_two_sites_are_one_party_if_any_participant_says_so():
    assert parties_of(started_with({}, {}, {})) == {each: each for each in IDS[:3]}
    # Each leaves itself out, and their inviter takes no part.
    job = started_with({}, {IDS[2]: IDS[4]}, {IDS[1]: IDS[4]})
    assert parties_of(job) == {IDS[0]: IDS[0], IDS[1]: IDS[4], IDS[2]: IDS[4]}


def test_an_acceptance_without_the_field_still_parses():
    content = json.loads(started_with({}, {}).records[1].text)
    del content["body"]["invited_by"]
    text = json.dumps(content)
    stored = parse_record(text, KEYS[0].sign(DOMAIN + text.encode()))
    assert stored.is_signed and stored.body.invited_by == {}


def test_the_description_names_each_inviter_before_the_site_decides(jobs):
    me = jobs.site.id
    keep_inviters(jobs.site.directory, Inviters({me: "", IDS[0]: me, IDS[1]: IDS[0]}))
    with jobs.site.store(writes=True) as store:
        store.add(proposal(sites={me: "me", **dict.fromkeys(IDS[:3], "other")}))
    assert [*inviters_of(jobs.site, jobs.site.job("trial")).values()] == [
        "",
        f"me ({me[:8]})",
        f"site0 ({IDS[0][:8]})",
        "an unknown member",
    ]
    assert any(f"invited by me ({me[:8]})" in each for each in jobs.show("trial")["description"])
