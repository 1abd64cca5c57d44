"""The one state of a job, from made-up records and reports."""

from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.jobs.core import activity, scheduling
from shoal.jobs.core.activity import Activity, Condition, Position
from shoal.jobs.core.records import Decline, End
from shoal.jobs.core.standing import Standing
from shoal.jobs.core.state import FAULTS, final_state, live_state
from shoal.jobs.core.store import Progress
from shoal.jobs.kinds.model.slow_sites import is_awaited
from shoal.jobs.network.service import SiteReport
from shoal.node.telemetry.learning_state import RUINED
from tests.jobs.made_up import IDS, accepted, after, started

ME, WATCHER = IDS[0], IDS[3]
JOB = started(0, 1, 2)


def state(job, *conditions, me=ME, overdue=(), **facts):
    reports = {
        site: SiteReport(job.id, site, each, index in overdue, cause=f"cause{index}", **facts)
        for index, (site, each) in enumerate(zip(IDS, conditions, strict=False))
    }
    return live_state(job, me, Progress(), reports)


@pytest.mark.parametrize(
    ("conditions", "overdue", "expected", "named"),
    [
        (("working", "idle"), (), "running", []),
        (("idle", "working"), (1,), "waiting", [1]),
        (("idle", "idle"), (), "waiting", []),
        (("working", "offline"), (0,), "waiting", [1]),
        # Two of three are a quorum, so the job goes on for as long as one of them works.
        (("working", "idle", "offline"), (), "running", [2]),
        (("idle", "idle", "offline"), (), "waiting", [2]),
        (("working", "disk", "offline"), (), "waiting", [1, 2]),
        (("idle", "queued"), (), "waiting", [1]),
    ],
)
@pytest.mark.parametrize("me", [ME, WATCHER], ids=["participant", "watcher"])
def test_a_job_runs_only_while_it_can_advance(conditions, overdue, expected, named, me):
    job = started(*range(len(conditions)))
    found = state(job, *conditions, me=me, overdue=overdue, done=2, total=6, moved_s=60)
    assert (found.name, [*found.awaited]) == (expected, [IDS[each] for each in named])
    assert all(f"site{each} (" in found.text for each in named) and "2 of 6 rounds" in found.text
    assert ("no progress since 1970-01-01 00:01:00 UTC" in found.text) == (expected == "waiting")


@pytest.mark.parametrize(
    ("conditions", "updates_min", "outlook", "asks"),
    [
        (("idle", "idle", "idle", "offline"), 3, "will go on by itself, if need be without", False),
        (("idle", "idle", "idle", "no-program"), 3, "will go on by itself", False),
        (("idle", "idle", "idle", "offline"), 4, "cannot go on without that site", True),
        (("idle", "idle", "offline", "offline"), 1, "cannot go on without those sites", True),
        (("idle", "idle", "idle", "overloaded"), 4, "needs that site, and will then go on", True),
    ],
)
def test_a_waiting_job_says_whether_it_will_go_on(conditions, updates_min, outlook, asks):
    found = state(started(0, 1, 2, 3), *conditions, overdue=(3,), updates_min=updates_min)
    assert found.name == "waiting" and outlook in found.text
    assert ("shoal job stop" in found.advice) == asks


def test_a_download_is_progress_and_shows_its_share():
    weights, updates = Activity(0), Activity(0)
    weights.update(0, Condition.DOWNLOADING)
    updates.update(0, Condition.IDLE, position=Position())
    weights.downloaded(500, 0.25)
    updates.update(500, Condition.IDLE, position=Position(received=1000, download=0.5))

    def seen(now, first, me):
        idle = SiteReport(JOB.id, "", Condition.IDLE)
        reports = dict.fromkeys(IDS[:3], idle) | {IDS[0]: first.report(now, JOB.id, IDS[0])}
        return live_state(JOB, me, Progress(), reports)

    assert seen(505, weights, IDS[0]).text == "downloading the initial weights (25%)"
    for site, text in (weights, "the initial weights (25%)"), (updates, "updates (50%)"):
        assert seen(505, site, IDS[1]).name == "running"
        assert f"is downloading {text}" in seen(505, site, IDS[1]).text
        assert seen(600, site, IDS[1]).name == "waiting"


def test_a_daemon_that_is_too_busy_to_answer_is_not_called_stopped():
    def ask():
        raise TimeoutError

    reports = Standing(Mock(id=ME), ask).reports(JOB)
    found = live_state(JOB, ME, Progress(), reports)
    assert "too busy" in found.text and "shoal run" not in found.advice


def test_the_first_round_waits_only_for_downloads_that_advance():
    cases = [("downloading", False, 900), ("downloading", True, 900), ("queued", False, 1)]
    cases += [("queued", False, 900), ("starting", False, 0)]
    found = [is_awaited(SiteReport("", "", what, is_overdue), at) for what, is_overdue, at in cases]
    assert found == [True, False, True, False, False]


def test_an_analysis_needs_every_site():
    job = started(0, 1, 2, kind="analysis", draft=None, analysis={"kind": "stats"})
    assert state(job, "working", "working", "offline").name == "waiting"


@settings(derandomize=True, max_examples=200, deadline=None)
@given(
    st.lists(st.sampled_from(Condition), min_size=3, max_size=3),
    st.sampled_from(IDS[:4]),
    st.sets(st.integers(0, 2)),
)
def test_any_reports_give_a_state_that_names_each_fault_and_shows_no_other_cause(
    conditions, me, overdue
):
    found = state(JOB, *conditions, me=me, overdue=overdue)
    own = IDS.index(me)
    assert found.cause in ("", f"cause{own}")
    if own < 3 and conditions[own] in (Condition.OFFLINE, Condition.DOWNLOADING, Condition.QUEUED):
        return
    assert "cause" not in found.text
    for index, each in enumerate(conditions):
        assert each not in FAULTS - {Condition.QUEUED} or f"site{index} (" in found.text


def test_without_its_daemon_a_site_says_how_to_start_it():
    for job, name in ((JOB, "waiting"), (accepted(0), "proposed")):
        found = live_state(job, ME, Progress(), None)
        assert found.name == name and "shoal run" in found.advice


def test_a_proposal_says_who_has_not_decided_and_who_is_offline():
    found = state(accepted(0, 1), "queued", "queued", "queued", "offline")
    assert found.awaited == {IDS[2]: "undecided", IDS[3]: "offline"}
    assert "shoal job start" in found.advice


def test_an_ended_job_names_its_dropouts_and_keeps_a_cause_at_its_site():
    job = after(JOB, 2, Decline(reason="approval ended"))
    assert final_state(job, ME, Progress()) is None
    assert "withdrew at 1970-01-01 00:00:00 UTC (approval ended)" in state(job, "working").text
    finished = after(job, 0, End(outcome="finished"))
    assert final_state(finished, ME, Progress()).text.startswith("site2 (")
    failed = after(job, 1, End(outcome="failed", reason="it failed at that site"))
    assert final_state(failed, IDS[1], Progress(), "no such file").cause == "no such file"
    assert final_state(failed, ME, Progress()).name == "stopped"
    ruined = after(job, 1, End(outcome="failed", reason=RUINED))
    assert final_state(ruined, ME, Progress()).name == "failed"


def test_a_site_is_overdue_only_if_it_is_slower_than_it_has_been():
    site = Activity(0)
    site.update(0, Condition.WORKING, position=Position())
    assert not site.report(activity.PATIENCE_S, "", "").is_overdue
    assert site.report(activity.PATIENCE_S + 1, "", "").is_overdue
    site.update(100, Condition.WORKING, position=Position(1, own=(1, 0)))
    # The others' checkpoints do not excuse it.
    site.update(395, Condition.WORKING, position=Position(2, own=(1, 0)))
    assert [site.report(now, "", "").is_overdue for now in (399, 401)] == [False, True]


def test_an_error_is_shown_until_another_attempt_has_taken_a_step():
    site = Activity(0)
    site.update(0, Condition.RESTARTING, "why", Position())
    site.update(1, Condition.WORKING, position=Position())
    assert (site.condition, site.cause) == (Condition.RESTARTING, "why")
    site.update(2, Condition.WORKING, position=Position(own=(1, 0)))
    assert (site.condition, site.cause) == (Condition.WORKING, "")


def test_a_job_that_may_only_be_slow_keeps_its_place_for_longer():
    busy, idle = (SiteReport("", "", each) for each in (Condition.WORKING, Condition.IDLE))
    cases = ("offline", idle, 0), ("working", idle, 0), ("working", idle, 1), ("working", busy, 0)
    waits = [scheduling.patience_s([why], [other], pauses) for why, other, pauses in cases]
    assert waits == sorted({*waits})
