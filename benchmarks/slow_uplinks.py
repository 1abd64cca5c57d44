"""What a job sends on slow uplinks, against what it needs to. Prints a JSON line.

    python -m benchmarks.slow_uplinks [--sites 4] [--relayed 1] [--mbit 1] [--rounds 2]
        [--parameters 700000] [--keep FOLDER]

Each site has a network namespace (network.py), whose uplink is limited from the start. The first
site proposes a default job for a program, so the others download the initial weights from it. The
last `--relayed` sites can connect only to the first one, which thus becomes their relay.

In a round, a site needs to send 2 (n - 1) / n times the bytes of its words. `sent_over_needed`
compares that with all that its interface has sent from the proposal to the end of the job. The
benchmark fails if a site other than the first exceeds 1.2, if an update is missing from the model,
if the job is ever shown as waiting, or if a log reports a failed transfer or has a traceback.
"""

import argparse
import json
import re
import subprocess
import sys
import time
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file

import shoal
from benchmarks.federated.processes import SHOAL, exit_on_signals
from benchmarks.network import Star, enter
from benchmarks.rivals.places import MESH_PORT
from benchmarks.round_time import Run, new_run
from benchmarks.rounds.job_site import DATASET, JOB

SITE = sys.executable, "-m", "benchmarks.rounds.job_site"
SENT_OVER_NEEDED_MAX = 1.2
# Leaving out one of 31 sites in one of 10 rounds gives more than this.
MODEL_ERROR_MAX = 0.02
# The job's default for a program.
WORD_BYTES = 4
FAULTS = re.compile(r"Traceback|no data arrived|slice\.failed|round\.incomplete|not-rebuilt")
POLL_S = 0.5


def start_sites(run: Run, updates: Any) -> None:
    """Start sites that accept each other's jobs, and add the same update in every round."""
    directory = run.directory
    for index, update in enumerate(updates):
        update.tofile(directory / f"site{index}.f32")
    where = "--host", "10.88.{index}.1", "--port", str(MESH_PORT)
    data = "--dataset", f"{DATASET}={directory}/site{{index}}.f32"
    init = [*SHOAL, "init", str(directory / "mesh"), "--nodes", str(len(updates)), *where, *data]
    subprocess.run(init, check=True, capture_output=True)
    for index in range(len(updates)):
        node = directory / "mesh" / f"node{index}"
        site, command = (
            shoal.Jobs(node, notify=lambda note: None),
            [*SITE, "train", "{node}", "{data}"],
        )
        site.add_dataset(DATASET, directory / f"site{index}.f32", command=command)
        run.start(node.name, *SHOAL, "run", node, site=index)


def logs(run: Run) -> list[str]:
    """Return the logs of the nodes, which include those of their jobs."""
    return [each.read_text() for each in sorted(run.directory.glob("node*.log"))]


def measure(run: Run, star: Star, args: argparse.Namespace) -> dict[str, Any]:
    """Run one job, and return its figures."""
    rng, indices = np.random.default_rng(0), range(args.sites)
    first = rng.standard_normal(args.parameters, np.float32) / 20
    updates = rng.standard_normal((args.sites, args.parameters), np.float32) / 1000
    start_sites(run, updates)
    run.wait(lambda: all(each.count("link.up") >= args.sites - 1 for each in logs(run)))
    first.tofile(weights := run.directory / "first.f32")
    before, began = [*map(star.sent_bytes, indices)], time.monotonic()
    states = run.directory / "states.jsonl"
    for index in indices:
        node, proposal = (
            run.directory / "mesh" / f"node{index}",
            () if index else (weights, args.rounds),
        )
        run.start(f"operator{index}", *SITE, "watch", node, states, *proposal, site=index)
    operators = run.processes[-args.sites :]
    run.wait(lambda: all(each.poll() == 0 for each in operators), args.timeout, POLL_S)
    shown = [json.loads(line) for line in states.read_text().splitlines()]
    seconds, sent = time.monotonic() - began, np.subtract([*map(star.sent_bytes, indices)], before)
    needed = args.rounds * 2 * (args.sites - 1) / args.sites * WORD_BYTES * args.parameters
    change = args.rounds * updates.mean(axis=0)
    errors = [np.linalg.norm(last_weights(run, index) - first - change) for index in indices]
    return {
        "seconds": round(seconds),
        "needed_mb": round(needed / 1e6, 2),
        "sent_mb": (sent / 1e6).round(2).tolist(),
        "sent_over_needed": (sent / needed).round(3).tolist(),
        "model_error": float(f"{max(errors) / np.linalg.norm(change):.2g}"),
        "faults_in_logs": sum(len(FAULTS.findall(each)) for each in logs(run)),
        "shown_as_waiting": sorted({detail for state, detail in shown if state == "waiting"}),
    }


def last_weights(run: Run, index: int) -> Any:
    """Return the weights of a site's newest checkpoint."""
    checkpoints = run.directory / "mesh" / f"node{index}" / "jobs" / JOB / "checkpoints"
    newest = max(checkpoints.glob("[0-9]*"), key=lambda each: int(each.name))
    return load_file(newest / "model.safetensors")["w"]


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("--sites", type=int, default=4)
    add("--relayed", type=int, default=1, help="sites that can connect only to the first one")
    add("--mbit", type=float, default=1, help="each site's uplink")
    add("--rounds", type=int, default=2)
    add("--parameters", type=int, default=700_000)
    add("--timeout", type=float, default=1800, help="seconds after which the run fails")
    add("--keep", type=Path, metavar="FOLDER", help="keep the nodes and logs in FOLDER")
    args = parser.parse_args()
    if not 0 <= args.relayed < args.sites:
        parser.error("--relayed must be less than --sites")
    enter("benchmarks.slow_uplinks")
    if args.keep:
        args.keep.mkdir(parents=True, exist_ok=True)
    with Star(args.sites) as star, new_run(star, "slow-uplinks", args.keep) as run:
        for index in range(args.sites):
            star.limit_uplink(index, args.mbit)
        for one, other in product(
            range(args.sites - args.relayed, args.sites), range(1, args.sites)
        ):
            if one != other:
                star.separate(one, other)
        figures = measure(run, star, args)
    row = {
        name: getattr(args, name) for name in ("sites", "relayed", "mbit", "rounds", "parameters")
    }
    print(json.dumps({"benchmark": "slow_uplinks"} | row | figures), flush=True)
    sys.exit(
        max(figures["sent_over_needed"][1:]) > SENT_OVER_NEEDED_MAX
        or not figures["model_error"] <= MODEL_ERROR_MAX
        or bool(figures["faults_in_logs"] or figures["shown_as_waiting"])
    )


if __name__ == "__main__":
    exit_on_signals()
    main()
