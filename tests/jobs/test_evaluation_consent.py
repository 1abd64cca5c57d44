"""Whose consent an evaluation needs, and what a site accepts with an earlier job."""

import pytest

from shoal.analysis.scoring.request import Scoring
from shoal.analysis.scoring.result import ModelId
from shoal.jobs.core import consent
from shoal.jobs.core.job import Job
from shoal.jobs.core.records import Accept, Propose, Start
from shoal.jobs.kinds.evaluation.follow_ups import follow_ups, is_agreed
from shoal.jobs.kinds.evaluation.owners import owners_needed
from shoal.jobs.kinds.evaluation.request import sends_nothing
from shoal.jobs.kinds.evaluation.runner import EvaluationRunner
from tests.jobs.made_up import IDS, accepted, after, lone_site, proposal, record, started
from tests.jobs.test_consent import with_policy


def evaluation(*jobs, scorers=IDS, **fields):
    models = tuple(ModelId(each.id, each.name, "00", 1) for each in jobs)
    request = Scoring(models, tuple(scorers), **fields).to_json()
    return {"kind": "evaluation", "draft": None, "evaluation": request}


def by_id(*jobs):
    return {each.id: each for each in jobs}


def test_a_model_reaches_a_new_site_only_with_all_that_trained_it():
    first = started(0, 1, 2)
    second = started(0, 1, name="second", parent=first.id)
    jobs = by_id(first, second)
    assert owners_needed(jobs, [second.id], IDS[:2]) == set()
    assert owners_needed(jobs, [second.id], IDS[2:3]) == {*IDS[:2]}
    assert owners_needed(jobs, [second.id], IDS[3:4]) == {*IDS[:3]}

    test = accepted(0, 1, 3, name="test", needed=IDS[:3], **evaluation(second))
    early = Start(accepted=[each.id for each in test.records[1:]])
    assert not test.ready(()) and "has not accepted" in test.refusal(record(0, early, test.id, 9))
    assert not EvaluationRunner.may_read(test, IDS[3], "models/m0/config.json", ())
    test = after(test, 2, Accept())
    test = after(test, 0, Start(accepted=[each.id for each in test.ready(())]))
    assert EvaluationRunner.may_read(test, IDS[3], "models/m0/config.json", ())
    assert not EvaluationRunner.may_read(test, IDS[3], "models/m0/../../own.json", ())
    assert not EvaluationRunner.may_read(test, IDS[3], "own.json", ())
    assert owners_needed(jobs | by_id(test), [second.id], IDS[3:4]) == set()


def test_a_job_includes_only_the_comparison_that_its_proposal_states():
    first = started(0, 1, 2)
    second = started(0, 1, name="second", dataset="new", parent=first.id, parent_height=1)
    jobs, sites = by_id(first, second), dict.fromkeys(IDS[:3], "")
    assert [each.dataset for each in follow_ups(jobs, second)] == ["new", "table"]

    def agreed(site, **changes):
        fields = {"sites": sites, **evaluation(first, second, follows=second.id), **changes}
        job = Job("later", [proposal(**fields)])
        return is_agreed(jobs | by_id(job), job, IDS[site])

    assert agreed(1) and not agreed(2)
    assert not agreed(1, dataset="secret")
    assert not agreed(1, sites=dict.fromkeys(IDS[:4], ""))
    assert not agreed(1, by=2) and not agreed(1, epsilon=8.0)


@pytest.mark.parametrize(
    ("policy", "is_silent"),
    [({}, False), ({"share_metrics": False}, True), ({"max_epsilon": 8.0}, True)],
)
def test_a_policy_or_a_budget_keeps_a_site_out_of_the_sums(tmp_path, policy, is_silent):
    jobs = lone_site(tmp_path / "mesh")
    (tmp_path / "table.csv").write_text("a\n1\n")
    jobs.add_dataset("table", tmp_path / "table.csv")
    fields = proposal(**evaluation(started(0, 1), scorers=[jobs.site.id])).body
    assert sends_nothing(with_policy(jobs, **policy), fields) == is_silent


def test_an_evaluation_is_no_job_with_readable_updates(tmp_path):
    """Otherwise a site would have to answer a comparison that it has already accepted."""
    jobs = lone_site(tmp_path / "mesh", agrees=False)
    (tmp_path / "table.csv").write_text("a\n1\n")
    jobs.add_dataset("table", tmp_path / "table.csv")
    site, sites = jobs.site, dict.fromkeys([jobs.site.id, IDS[0]], "")
    fields = evaluation(started(0, 1), scorers=sites, epsilon=2.0) | {"epsilon": 2.0}
    body = Propose(name="test", dataset="table", sites=sites, minimum=2, **fields)
    with site.store(writes=True) as store:
        store.add(record(0, body, None, 1, mesh=site.mesh))
    assert "readable" not in " ".join(jobs.show("test")["description"])
    assert consent.decide(site, site.job("test")) == ""
    assert jobs.show("test")["decision"] == "accepted"
