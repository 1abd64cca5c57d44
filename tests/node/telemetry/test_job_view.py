"""The list of jobs and the comparison of their results, and a mesh without a model."""

import json
from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.telemetry.job_poller import JobWatch
from shoal.node.telemetry.job_view import CURVES_MAX, charted, current, jobs_view
from shoal.node.telemetry.mesh_state import mesh_state, why_late
from shoal.node.telemetry.mesh_view import Answer, snapshot
from tests.node.example_jobs import example_job, example_site, without_model
from tests.node.example_runs import keep, whole_run


def test_jobs_are_compared_only_with_those_on_the_same_dataset() -> None:
    jobs = [
        example_job("first", {"loss": 0.5, "accuracy": 0.75}),
        example_job("other", {"loss": 2.0}, dataset="notes"),
        example_job("diverged", {"loss": None, "macro_f1": 0.1}),
        example_job("declined", decision="declined", state="finished"),
        example_job("table", kind="analysis", state="finished", dataset="patients"),
        example_job("running"),
    ]
    view = jobs_view(jobs, {"id-running": [(0, 1.0), (8, float("inf"))]})
    assert [each["name"] for each in view["jobs"]] == [each["name"] for each in reversed(jobs)]
    tickets, notes = view["comparisons"]
    assert tickets["metrics"] == ["macro F1", "accuracy", "loss"]
    assert tickets["rows"] == [
        {"name": "diverged", "values": ["0.1", "", ""], "scope": "north, south"},
        {"name": "first", "values": ["", "0.75", "0.5"], "scope": "north, south"},
    ]
    assert tickets["curves"] == [{"name": "running", "points": [(0, 1.0)]}]
    assert (notes["dataset"], notes["metrics"]) == ("notes", ["loss"])
    assert "nonexistent" not in json.dumps(view, allow_nan=False)


def test_a_result_says_whose_data_it_covers() -> None:
    private, summed = example_job("a", {"loss": 1.0}), example_job("b", {"loss": 1.0})
    private["outcome"]["validation"]["is_private"] = True
    summed["outcome"]["validation"] |= {"members": 3, "by_member": []}
    (comparison,) = jobs_view([private, summed], {})["comparisons"]
    assert [each["scope"] for each in comparison["rows"]] == ["3 sites", "this site only"]


def test_a_site_that_takes_no_part_is_shown_with_the_reason() -> None:
    sites = [
        example_site("north", outcome="finished"),
        example_site("south", takes_part=False),
        example_site("east", outcome="failed"),
        example_site("west", takes_part=False, decision="declined", reason="no\x1b[2J\napproval"),
    ]
    (row,) = jobs_view([example_job("first", sites=sites)], {})["jobs"]
    assert row["sites"][:3] == ["north", "south: accepted too late", "east: failed"]
    assert row["sites"][3].startswith("west: declined: no") and row["sites"][3].isprintable()


def test_an_old_job_is_left_out_only_once_it_has_ended() -> None:
    jobs = [example_job("open"), *(example_job(f"j{n}", {"loss": 1.0}) for n in range(9))]
    assert [each["name"] for each in current(jobs, 2)] == ["open", "j7", "j8"]
    assert charted(jobs) == jobs[-CURVES_MAX:]


def test_the_curves_come_from_the_run_logs_and_an_error_keeps_the_list(tmp_path: Path) -> None:
    keep(tmp_path, whole_run())
    jobs = [example_job("first", directory=str(tmp_path)), example_job("removed")]

    def listing() -> list[dict[str, object]]:
        if not jobs:
            raise UserError("jobs.db is damaged")
        return jobs

    watch = JobWatch(listing)
    watch.view = watch.read()
    (curve,) = watch.view["comparisons"][0]["curves"]
    assert curve["name"] == "first" and len(curve["points"]) > 1
    jobs.clear()
    assert watch.read() == watch.view | {"trouble": "jobs.db is damaged"}


def test_a_mesh_without_a_model_is_never_late_and_has_no_checkpoints() -> None:
    reply = without_model()
    reply.consensus.commit_seconds = reply.uptime_seconds = 1e6
    reply.consensus.validators = reply.consensus.quorum = 1
    assert mesh_state(reply) == (True, "ready for jobs, with 4 members", "good")
    assert not why_late(reply)
    view = snapshot([reply.node_id], {reply.node_id: Answer(reply, fresh=True)})
    assert (view["no_model"], view["height"], view["checkpoints"]) == (True, 0, [])
    reply.consensus.validators = reply.consensus.quorum = 9
    state = mesh_state(reply)
    assert state.tone == "bad" and state.sentence.startswith("nobody can join or be expelled")
