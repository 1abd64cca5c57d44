"""A site of slow_uplinks.py, as its training program or as its operator.

python -m benchmarks.rounds.job_site train NODE UPDATE
python -m benchmarks.rounds.job_site watch NODE STATES [WEIGHTS ROUNDS]
"""

import json
import sys
import time
from pathlib import Path

import numpy as np

import shoal

JOB, DATASET = "slow", "own"
ENDED = ("finished", "failed", "stopped")
POLL_S = 2.0


def train(node: str, update: str) -> None:
    """Add the same update in every round."""
    with shoal.join_training(node, dataset_size=100) as mesh:
        while not mesh.done:
            mesh.send(
                {"w": mesh.receive()["w"] + np.fromfile(update, np.float32)}, steps=1, examples=100
            )


def watch(node: str, states: str, weights: str = "", rounds: str = "") -> None:
    """Append the job's state to a file until it has ended. With weights, propose the job first."""
    site, state = shoal.Jobs(node, notify=lambda note: None), ""
    if weights:
        first = np.fromfile(weights, np.float32)
        site.propose_program(JOB, {"w": first}, dataset=DATASET, rounds=int(rounds))
    with Path(states).open("a", buffering=1) as file:
        while state not in ENDED:
            time.sleep(POLL_S)
            for job in site.list():
                state = job["state"]
                print(json.dumps([state, job["detail"]]), file=file)


if __name__ == "__main__":
    if sys.argv[1] == "train":
        train(*sys.argv[2:])
    else:
        watch(*sys.argv[2:])
