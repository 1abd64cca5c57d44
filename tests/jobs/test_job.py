"""The rules of a job's records, and the queue."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.jobs.core.job import INCOMPLETE, REPEATS_MAX, Job
from shoal.jobs.core.records import Accept, Decline, End, Start, Stop, parse_record
from shoal.jobs.core.scheduling import blockers, last_turn
from shoal.jobs.sums.plan import plan_of
from shoal.node.common.errors import PeerError
from tests.jobs import made_up
from tests.jobs.made_up import IDS, accepted, after, proposal, record, started


def refusal(job, by, body, order=100):
    return job.refusal(record(by, body, job.id, order))


def test_only_the_proposer_starts_or_stops_and_only_asked_sites_answer():
    job = accepted(0, 1)
    start = Start(accepted=[each.id for each in job.ready(())])
    assert "only the proposer" in refusal(job, 1, start)
    assert "only the proposer" in refusal(job, 1, Stop())
    assert "not asked" in refusal(job, 4, Accept(size=1))
    assert "precedes" in refusal(job, 2, Accept(size=1), order=1)
    assert "size" in refusal(job, 2, Accept())


def test_a_start_needs_enough_known_acceptances_of_distinct_sites():
    job = after(accepted(0, 1), 1, Accept(size=2))
    own, first, second = (each.id for each in job.records[1:])
    assert refusal(job, 0, Start(accepted=[own, "11" * 32])) == INCOMPLETE
    assert "one acceptance of each" in refusal(job, 0, Start(accepted=[first, second]))
    assert "too few" in refusal(job, 0, Start(accepted=[own]))
    secure = accepted(0, 1, is_secure=True)
    assert "too few" in refusal(secure, 0, Start(accepted=[it.id for it in secure.records[1:]]))


def test_a_sites_own_minimum_leaves_it_out_instead_of_holding_up_the_others():
    job = after(accepted(0, 1), 2, Accept(size=1, minimum=4))
    assert {each.author for each in job.ready(())} == {*IDS[:2]}
    assert "too few" in refusal(job, 0, Start(accepted=[each.id for each in job.records[1:]]))
    assert len(after(job, 3, Accept(size=1)).ready(())) == 4


def test_the_latest_decision_counts_and_changes_are_limited():
    job = after(accepted(0, 1), 1, Decline())
    assert not job.ready(()) and job.undecided([IDS[3]]) == [IDS[2]]
    assert len(after(job, 1, Accept(size=1)).ready(())) == 2
    for _ in range(REPEATS_MAX - 1):
        job = after(job, 1, Decline())
    assert "at most" in refusal(job, 1, Decline())


def test_a_second_start_does_not_change_the_sites():
    job = after(started(0, 1), 2, Accept(size=1))
    job = after(job, 0, Start(accepted=[each.id for each in job.ready(())]))
    assert [*job.participants] == IDS[:2]


def test_training_survives_a_dropout_while_a_quorum_remains_and_an_analysis_never_does():
    job = after(started(0, 1, 2, 3), 3, Decline())
    assert not job.obstacle(()) and not job.is_active_at(IDS[3], ())
    assert "cannot continue" in job.obstacle([IDS[2]])
    assert not after(job, 2, End(outcome="finished")).obstacle([IDS[2]])
    analysis = started(0, 1, 2, 3, kind="analysis", draft=None, analysis={"kind": "stats"})
    failed = after(analysis, 3, End(outcome="failed", reason="no column"))
    assert failed.obstacle(()).endswith(f"without site3 ({IDS[3][:8]}): no column")
    general = End(outcome="failed", reason="collinear", is_general=True)
    assert after(analysis, 3, general).obstacle(()) == "collinear"


def test_a_budget_is_reserved_by_accepting_and_spent_by_starting():
    job = accepted(0, 1, epsilon=2.0)
    assert [job.epsilon_at(each) for each in IDS[:3]] == [2, 2, 0]
    assert (
        after(job, 0, Stop()).epsilon_at(IDS[1]) == after(job, 1, Decline()).epsilon_at(IDS[1]) == 0
    )
    running = after(started(0, 1, epsilon=2.0), 2, Accept(size=1))
    assert [after(running, 1, Decline()).epsilon_at(each) for each in IDS[:3]] == [2, 2, 0]


@settings(derandomize=True, max_examples=30, deadline=None)
@given(st.permutations(range(1, 8)))
def test_the_order_of_arrival_changes_neither_the_history_nor_the_sites(arrival):
    job = after(after(started(0, 1, 2), 3, Decline()), 1, Decline())
    job = after(job, 0, End(outcome="finished"))
    other = Job(job.name, [job.first_record, *(job.records[each] for each in arrival)])
    assert other.history == job.history and other.participants == job.participants
    assert other.dropouts(()) == job.dropouts(()) == {IDS[1]}


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"name":"trial"', '"name":"../escape"'),
        ('"dataset":"table"', '"dataset":"/etc/passwd"'),
        ('"minimum":2', '"minimum":2,"code":"import os"'),
        ('"minimum":2', '"minimum":"2"'),
        ('"epsilon":0.0', '"epsilon":NaN'),
        ('"train":{}', '"train":{"data":"/secret"}'),
        ('"job":null', f'"job":"{"00" * 32}"'),
        ('"train":{}', f'"train":{{"{"a" * 40_000}":1}}'),
    ],
    ids=range(8),
)
def test_a_malformed_record_is_refused(old, new):
    text = proposal().text
    assert old in text
    with pytest.raises(PeerError):
        parse_record(text.replace(old, new), bytes(64))


def test_a_job_waits_for_earlier_ones_of_its_class_at_any_of_its_sites():
    first = started(0, 1, name="first", is_large=True)
    second = started(1, 2, name="second", is_large=True, order=10)
    small = [started(1, 2, name=f"small{n}", order=20 + 10 * n) for n in range(5)]
    jobs = [*small, second, first]
    assert [blockers(it, jobs, IDS, ()) for it in jobs] == [[]] * 4 + [small[:4], [first], []]
    assert not blockers(second, jobs, [IDS[2]], ())
    assert not blockers(second, [after(first, 1, End(outcome="finished"))], IDS, ())


def test_a_stalled_job_moves_behind_those_that_wait_but_not_behind_later_ones():
    first, second, third = (started(0, 1, is_large=True, order=n) for n in (1, 10, 20))
    turns = {first.id: last_turn([first, second], {})}
    assert blockers(third, [first, second, third], IDS, (), turns) == [second, first]
    turns[second.id] = last_turn([first, second], turns)
    assert blockers(third, [first, second, third], IDS, (), turns) == [first, second]


def test_the_sites_of_an_analysis_are_ordered_by_name_and_not_by_key(monkeypatch):
    monkeypatch.setattr(made_up, "NAMES", ["west", "south", "north"])
    sites = plan_of(started(0, 1, 2)).sites
    assert [*sites.items()] == [(IDS[2], "north"), (IDS[1], "south"), (IDS[0], "west")]
