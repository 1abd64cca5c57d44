"""Limits belong to the data, and a job reads it only under those that hold now."""

import json

import pytest

import shoal
from shoal.cli.main import main
from shoal.jobs.core import consent
from shoal.jobs.core.datasets import FILE_NAME
from shoal.jobs.core.parties import Inviters, keep_inviters
from shoal.jobs.core.records import Accept, Start
from shoal.jobs.core.site import DataCheck
from tests.jobs.made_up import IDS, lone_site, proposal, record
from tests.jobs.test_consent import receive, with_policy
from tests.support.consortium import write_table


@pytest.fixture
def table(tmp_path):
    (tmp_path / "data").mkdir()
    return write_table(tmp_path / "data" / "table.csv", 0)


@pytest.fixture
def jobs(tmp_path, table):
    found = lone_site(tmp_path / "mesh")
    found.add_dataset("table", table)
    return found


def analysis(jobs, name="trial", **changes):
    request = {"kind": "stats", "epsilon": changes.get("epsilon", 0.0)}
    request |= {"dictionary": {"sex": {"type": "yes_no"}}} if request["epsilon"] else {}
    fields = {"name": name, "kind": "analysis", "draft": None, "analysis": request}
    with jobs.site.store(writes=True) as store:
        store.add(proposal(**fields | changes, sites={IDS[0]: "", jobs.site.id: ""}))
    return jobs.site.job(name)


def start(site, job):
    """Accept a job, and let the proposer start it."""
    dataset = consent.review(site, job)
    consent.accept(site, job, DataCheck(dataset, size=1, settings={"train.data": dataset.source}))
    with site.store(writes=True) as store:
        store.add(record(0, Accept(size=1), job.id, store.last_order() + 1))
        ready = [each.id for each in store.job(job.id).ready(())]
        store.add(record(0, Start(accepted=ready), job.id, store.last_order() + 1))
    return site.job(job.id)


def state(jobs, name):
    dataset = jobs.site.dataset(name)
    return *dataset.limits, next(it["spent"] for it in jobs.datasets() if it["name"] == name)


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("way", ["again", "moved", "renamed", "link", "hard link", "folder"])
def test_limits_and_spent_budget_follow_the_name_and_the_files(jobs, table, way, is_removed):
    jobs.add_dataset("table", table, record="sex", epsilon=1)
    start(jobs.site, analysis(jobs, epsilon=0.75))
    if is_removed:
        jobs.remove_dataset("table")
    other = table.parent.parent / "other.csv"
    source = {"again": table, "renamed": f"{table}?encoding=utf-8", "folder": table.parent}
    moves = {"moved": table.rename, "link": lambda it: it.symlink_to(table)}
    moves.get(way, lambda it: it.hardlink_to(table))(other)
    name = "table" if way in ("again", "moved") else "other"
    jobs.add_dataset(name, source.get(way, other))
    assert state(jobs, name) == (1, "sex", 0.75)
    with pytest.raises(shoal.UserError, match="exceed its budget of 1"):
        consent.review(jobs.site, analysis(jobs, "more", dataset=name, epsilon=0.5))


def test_only_an_option_removes_a_limit_and_other_data_inherits_none(jobs, table, capsys):
    # As an earlier release has stored it, without a history.
    entry = {"source": f"{table}?record=sex", "epsilon": 2.0, "command": [], "cwd": ""}
    (jobs.site.directory / FILE_NAME).write_text(json.dumps({"old": entry}))
    jobs.remove_dataset("old")
    for options, expected in (
        ([], (2, "sex")),
        (["--epsilon", "0"], (0, "sex")),
        (["--no-record"], (0, "")),
        ([], (0, "")),
    ):
        assert main(["dataset", "add", str(jobs.site.directory), "new", str(table), *options]) == 0
        assert jobs.site.dataset("new").limits == expected
    assert "it keeps epsilon 2 of dataset old" in capsys.readouterr().err
    jobs.add_dataset("other", write_table(table.with_name("other.csv"), 1))
    assert state(jobs, "other") == (0, "", 0)


@pytest.mark.parametrize("propose", [analysis, receive])
def test_a_job_starts_under_the_present_entry_and_policy(jobs, table, propose):
    site = jobs.site
    job = start(site, propose(jobs))
    before = consent.renewed(site, job)
    assert consent.is_current(site, job, before)
    for policy in ({"secure_aggregation": True}, {"max_epsilon": 1}, {"min_members": 3}):
        with pytest.raises(consent.Unacceptable, match="policy"):
            consent.renewed(with_policy(jobs, **policy), job)
    jobs.add_dataset("table", table, record="sex")
    assert not consent.is_current(site, job, before)
    assert consent.renewed(site, job).dataset.record == site.data_check(job).dataset.record == "sex"
    assert propose is analysis or site.data_check(job).settings["train.data"].endswith("=sex")
    jobs.add_dataset("table", table, epsilon=1)
    with pytest.raises(consent.Unacceptable, match="no differential privacy"):
        consent.renewed(site, job)
    jobs.remove_dataset("table")
    with pytest.raises(consent.Unacceptable, match="has been removed"):
        consent.renewed(site, job)


def test_a_private_analysis_meets_the_policy_and_stops_when_the_budget_falls(jobs, table):
    job = analysis(jobs, epsilon=1.0)
    with pytest.raises(consent.Unacceptable, match="its epsilon is 1"):
        consent.review(with_policy(jobs, max_epsilon=0.5), job)
    job = start(with_policy(jobs, max_epsilon=1), job)
    jobs.add_dataset("table", table, epsilon=0.5)
    with pytest.raises(consent.Unacceptable, match=r"exceed its budget of 0\.5"):
        consent.renewed(jobs.site, job)


@pytest.mark.parametrize(("stated", "real"), [(1.0, 0.0), (0.1, 1.0), (0.0, 1.0)])
def test_an_analysis_cannot_state_another_epsilon_than_it_has(jobs, table, stated, real):
    jobs.add_dataset("table", table, epsilon=2 * bool(stated))
    job = analysis(jobs, epsilon=stated, analysis={"kind": "stats", "epsilon": real})
    assert "states another epsilon" in consent.decide(jobs.site, job)
    assert jobs.site.job("trial").reason(jobs.site.id) == consent.AGAINST_POLICY


def test_a_site_that_allows_a_smaller_delta_refuses_a_private_fit(jobs, table):
    request = {"kind": "fit", "formula": "a ~ 1", "family": "gaussian", "epsilon": 1.0}
    request["dictionary"] = {"a": {"type": "number"}}
    fit = analysis(jobs, epsilon=1.0, analysis=request)
    assert consent.review(with_policy(jobs, max_delta=1e-5), fit)
    with pytest.raises(consent.Unacceptable, match="its delta is 1e-05"):
        consent.review(with_policy(jobs, max_delta=1e-6), fit)


def test_a_budget_says_what_works(jobs, table):
    jobs.add_dataset("table", table, epsilon=2)
    assert consent.review(jobs.site, analysis(jobs, "private", epsilon=2.0))
    assert "epsilon 2 and delta 1e-05" in " ".join(jobs.show("private")["description"])
    with pytest.raises(consent.Unacceptable, match="leave out --exact"):
        consent.review(jobs.site, analysis(jobs, "exact"))


def test_an_analysis_stops_once_the_operator_no_longer_vouches_for_a_site(jobs):
    keep_inviters(jobs.site.directory, Inviters({jobs.site.id: "", IDS[0]: jobs.site.id}))
    job = start(trusting := with_policy(jobs, independent_sites=[IDS[0]]), analysis(jobs))
    assert consent.renewed(trusting, job)
    with pytest.raises(consent.Unacceptable, match="stricter"):
        consent.renewed(jobs.site, job)
