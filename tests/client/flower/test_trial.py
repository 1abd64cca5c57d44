"""What the trial before a proposal finds out about Flower's strategies, and about an app's own."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from shoal.jobs.kinds.flower.request import AppRequest
from tests.support.flower import ROOT, flower_environment

pytestmark = pytest.mark.slow
HERE, USUAL = Path(__file__).parent, ["num-examples", "num_examples"]
MEANS = {
    **dict.fromkeys(("FedAvg", "FedAvgM", "FedProx", "FedAdam", "FedYogi", "FedAdagrad"), USUAL),
    **dict.fromkeys(("sampling", "old FedAvg", "old pooled", "old SecAgg+"), USUAL),
    "tokens": ["tokens"],
    "own mean": [],
}
READERS = (
    "FedMedian",
    "Krum",
    "QFedAvg",
    "late median",
    "low losses",
    "large sites",
    "old median",
    "old worst",
)
REFUSED = {
    "noise": "adds random numbers to the model",
    "entropy": "another initial model in each run",
    "many nodes": "waits for more than the job's 4 sites",
    "old many nodes": "waits for more than the job's 4 sites",
}
# The rounds of some cases, and the sets of messages that their trials cover.
LONG_MEANS = {
    "FedAdam": (11, 22),
    "central": (3, 6),
    "central saves": (2, 4),
    "old central": (3, 7),
    "until converged": (3, 6),
    "until good": (3, 6),
    "while better": (4, 8),
}
CUT_SHORT = {"endless": (1, 6), "while worse": (8, 4), "late failure": (8, 10)}
LATE_READERS = (
    "late median",
    "late median, should_stop",
    "late filter of updates",
    "late filter of losses",
    "old late best",
)
CASES = {
    **{case: {"case": case} for case in (*MEANS, *READERS, *REFUSED)},
    **{
        f"long {case}": {"case": case, "rounds": rounds, "switch": 6}
        for case, (rounds, _) in (LONG_MEANS | CUT_SHORT).items()
    },
    **{f"long {it}": {"case": it, "rounds": 6, "switch": 6} for it in LATE_READERS},
    "noise at last": {"case": "late noise", "rounds": 20, "switch": 20},
}
# The app of these jobs sends six sets of messages.
JOBS = {
    "within": {"weighted_by": USUAL, "tried_steps": 6},
    "beyond": {"weighted_by": USUAL, "tried_steps": 5},
    "readable beyond": {"weighted_by": None, "tried_steps": 4},
}


@pytest.fixture(scope="module")
def trials():
    command = [flower_environment() / "bin/python", "-P", HERE / "try_cases.py"]
    done = subprocess.run(
        [*command, HERE / "strategies", json.dumps(CASES), json.dumps(JOBS)],
        env=os.environ | {"PYTHONPATH": str(ROOT / "src"), "FLWR_TELEMETRY_ENABLED": "0"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("case", MEANS)
def test_a_strategy_that_needs_only_a_mean_is_found_with_its_weights(trials, case):
    assert trials[case]["weighted_by"] == MEANS[case]
    assert trials[case]["samples"] == (case == "sampling")
    assert trials[case]["asks_for_weights"] == case.startswith("old")


@pytest.mark.parametrize("case", READERS)
def test_a_strategy_that_reads_single_replies_gets_no_mean(trials, case):
    assert trials[case]["weighted_by"] is None


@pytest.mark.parametrize("case", REFUSED)
def test_what_needs_a_server_is_refused_with_its_cause(trials, case):
    assert REFUSED[case] in trials[case]


@pytest.mark.parametrize("case", LONG_MEANS | CUT_SHORT)
def test_the_trial_says_how_far_a_mean_was_enough(trials, case):
    found, (_, steps) = trials[f"long {case}"], (LONG_MEANS | CUT_SHORT)[case]
    assert (found["weighted_by"], found["tried_steps"]) == (USUAL, steps)
    assert found["has_ended"] == (case in LONG_MEANS)


@pytest.mark.parametrize("case", LATE_READERS)
def test_a_strategy_that_reads_single_replies_in_one_late_round_gets_no_mean(trials, case):
    assert trials[f"long {case}"]["weighted_by"] is None


def test_noise_in_the_last_round_is_refused(trials):
    assert REFUSED["noise"] in trials["noise at last"]


def test_a_job_never_goes_beyond_its_trial_silently(trials):
    assert (trials["within"]["rounds"], trials["within"]["notes"]) == (3, [])
    assert "after round 3, the ServerApp goes on for longer than in its trial" in trials["beyond"]
    (note,) = trials["readable beyond"]["notes"]
    assert trials["readable beyond"]["rounds"] == 3 and "the trial ended after round 2" in note


def test_a_request_that_does_not_say_how_far_it_was_tried_had_ten_sets_of_messages():
    stored = {"app": "a", "digest": "0" * 64, "run_config": {}, "seed": 0, "rounds": 9}
    stored |= {"weighted_by": USUAL, "samples": False, "asks_for_weights": False, "delta": 1e-5}
    assert AppRequest.model_validate(stored).tried_steps == 10
