"""Which jobs are secure, and that no site's updates become readable unasked."""

import io

import pytest

import shoal
from shoal.cli.main import main
from shoal.jobs.core import consent, protection
from shoal.jobs.core.records import Decline
from shoal.jobs.core.site import DataCheck
from shoal.jobs.core.state import needed_sites
from shoal.jobs.kinds.model.proposing import own_request
from shoal.node.creation.request import request_with
from shoal.node.membership.readable_updates import SETTING, NeedsConsent
from tests.jobs.made_up import IDS, WEIGHTS, accepted, after, ask, lone_site, started
from tests.jobs.test_consent import receive, with_policy
from tests.support.consortium import write_table

SECURE = {"mode": "none", "secure_aggregation": True}


@pytest.fixture
def jobs(tmp_path):
    found = lone_site(tmp_path / "mesh", agrees=False)
    found.add_dataset("table", write_table(tmp_path / "table.csv", 0))
    return found


def program(jobs, **options):
    jobs.propose_program("new", WEIGHTS, dataset="table", **options)
    return jobs.site.job("new").proposal


def analysis(jobs, **options):
    jobs.propose_analysis("stats", dataset="table", job="new", **options)
    return jobs.site.job("new").proposal


@pytest.mark.parametrize("proposed", [program, analysis])
@pytest.mark.parametrize(
    ("others", "stated", "is_secure"),
    [(0, None, False), (1, False, False), (2, None, True), (3, None, True), (2, False, False)],
)
def test_three_sites_are_secure_unless_told_otherwise(jobs, proposed, others, stated, is_secure):
    fields = proposed(ask(jobs, IDS[:others]), secure_aggregation=stated)
    assert (fields.is_secure, fields.minimum) == (is_secure, 3 if is_secure else min(2, others + 1))
    assert not jobs.site.settings.policy.allow_readable_updates


@pytest.mark.parametrize(
    ("proposed", "others", "options"),
    [(program, 1, {}), (analysis, 1, {"exact": True}), (program, 3, {"strategy": "median"})],
)
def test_a_proposer_consents_to_a_job_that_cannot_be_secure(jobs, proposed, others, options):
    with pytest.raises(NeedsConsent, match=f"needs .*secure_aggregation=False.*{SETTING}"):
        proposed(ask(jobs, IDS[:others]), **options)
    assert not jobs.list()
    agreeing = shoal.Jobs(jobs.site.directory, (notes := []).append, allow_readable_updates=True)
    assert not proposed(ask(agreeing, IDS[:others]), **options).is_secure
    assert "see each other's own updates" in notes[0]


@pytest.mark.parametrize(("minimum", "options"), [(2, {}), (None, {"min_updates": 2})])
def test_an_option_does_not_turn_the_default_off(jobs, minimum, options):
    jobs.site = jobs.site.agreeing()
    with pytest.raises(shoal.UserError, match="unless you pass --no-secure-aggregation"):
        program(ask(jobs, IDS[:3], minimum), **options)


@pytest.mark.parametrize(
    ("others", "given", "option", "table"),
    [
        (2, {}, None, SECURE),
        (2, {"mode": "none"}, None, SECURE),
        (2, {"epsilon": 2}, None, {"epsilon": 2, "secure_aggregation": True}),
        (2, {"epsilon": 2}, False, {"epsilon": 2}),
        (2, {"secure_aggregation": True}, None, {"secure_aggregation": True}),
        (2, {"secure_aggregation": False}, None, {}),
        (2, {"mode": "none"}, False, {}),
        (1, {}, None, {}),
    ],
)
def test_the_default_adds_no_noise_and_removes_none(jobs, tmp_path, others, given, option, table):
    request = request_with(tmp_path, settings={f"privacy.{n}": it for n, it in given.items()})
    frame = ask(jobs, IDS[:others])._frame("new")
    assert own_request(frame, frame.ask(), request, option).privacy_table == table


def test_a_readable_job_is_not_accepted_without_the_setting(jobs):
    job = receive(jobs)
    assert SETTING in consent.decide(with_policy(jobs, accept_jobs=["program"]), job)
    with pytest.raises(NeedsConsent, match=SETTING):
        jobs.accept("trial")
    with pytest.raises(NeedsConsent):
        consent.accept(jobs.site, job, DataCheck(jobs.site.dataset("table"), size=1))
    shown = jobs.show("trial")
    assert shown["decision"] == "undecided" and SETTING in shown["description"][-3]
    assert consent.decide(with_policy(jobs, allow_readable_updates=True), job) == ""
    assert jobs.show("trial")["decision"] == "accepted"


def test_a_job_that_has_started_needs_no_consent_again(jobs):
    job = receive(jobs)
    consent.decide(jobs.site.agreeing(), job)
    assert consent.renewed(jobs.site, job).dataset == jobs.site.dataset("table")


@pytest.mark.parametrize(
    ("answer", "words", "decision"),
    [
        (None, (), "undecided"),
        (None, ("--set", f"{SETTING}=false"), "undecided"),
        (None, ("--set", f"{SETTING}=true"), "accepted"),
        ("\n", (), "undecided"),
        ("", (), "undecided"),
        ("y\n", (), "accepted"),
    ],
)
def test_the_command_asks_at_a_terminal(jobs, monkeypatch, capsys, answer, words, decision):
    receive(jobs)
    monkeypatch.setattr("sys.stdin", typed := io.StringIO(answer or ""))
    typed.isatty = lambda: answer is not None
    code = main(["job", "accept", str(jobs.site.directory), "trial", *words])
    assert (jobs.show("trial")["decision"], code == 0) == (decision, decision == "accepted")
    assert ("Do you agree?" in capsys.readouterr().err) == (answer is not None)
    assert not shoal.Jobs(jobs.site.directory).site.settings.policy.allow_readable_updates


def test_nodes_that_were_created_together_have_one_operator(tmp_path):
    first, second = map(shoal.Jobs, shoal.create_mesh(tmp_path, WEIGHTS, nodes=2))
    own = [first.site.id, second.site.id]
    assert not protection.readable_risk(first.site, own, is_hidden=False)
    assert protection.readable_risk(first.site, [*own, IDS[0]], is_hidden=False)


def test_a_budget_is_no_consent_and_a_job_below_it_is_still_declined(jobs, tmp_path):
    jobs.add_dataset("table", tmp_path / "table.csv", epsilon=2)
    with pytest.raises(NeedsConsent):
        consent.require_consent(jobs.site, receive(jobs, epsilon=1.0).proposal)
    assert "no differential privacy" in consent.decide(jobs.site, receive(jobs, "exact"))
    assert jobs.show("exact")["decision"] == "declined"


def test_a_secure_job_with_too_few_sites_stops_and_says_why():
    job = after(after(accepted(0, 1, is_secure=True), 2, Decline()), 3, Decline())
    assert not job.ready(()) and job.shortfall(()).endswith("secure aggregation needs 3")
    running = started(0, 1, 2, is_secure=True)
    assert after(running, 2, Decline()).obstacle(()).endswith("secure aggregation needs 3 sites")
    assert [needed_sites(running, count) for count in (3, 4, 6)] == [3, 3, 5]
