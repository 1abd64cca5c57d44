"""What the trial before a proposal finds out about Flower's strategies, and about an app's own."""

import json
import os
import subprocess
from pathlib import Path

import pytest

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


@pytest.fixture(scope="module")
def trials():
    command = [flower_environment() / "bin/python", "-P", HERE / "try_cases.py"]
    done = subprocess.run(
        [*command, HERE / "strategies", *MEANS, *READERS, *REFUSED],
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
