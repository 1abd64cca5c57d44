"""A row as a consortium's job, with the documented commands and their default protection."""

import time

from benchmarks.federated.experiment import Experiment
from benchmarks.federated.nodes import Mesh, write_shares
from benchmarks.federated.results import Result
from benchmarks.federated.rows import MEMBERS, Row
from shoal.node.common.free_ports import free_ports
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint

NAME = "benchmark"


def run_job(
    experiment: Experiment, row: Row, seed: int, options: list[str], *, keep: bool = False
) -> Result:
    """Train a row as a job, and score the proposer's best checkpoint on the test data."""
    learner, folder = experiment.learner, experiment.work / f"job-{row.name}-{seed}"
    data = write_shares(experiment, row, seed, folder)
    mesh, began = Mesh(folder, MEMBERS), time.monotonic()
    first = mesh.nodes[0]
    with mesh.stack:
        mesh.command(
            "init", first.parent, "--nodes", MEMBERS, "--host", "127.0.0.1",
            "--port", free_ports(MEMBERS)[0], "--dataset", f"{NAME}={data}",
        )  # fmt: skip
        nodes = mesh.node(first.parent, "run", first.parent)
        mesh.wait(lambda: mesh.status(nodes) is not None)
        mesh.command(
            "job", "propose", first, NAME, "--dataset", NAME, *learner.init_options(),
            f"--seed={seed}", "--set=train.threads=1", *options,
        )  # fmt: skip
        mesh.command("job", "wait", first, NAME)
    seconds = round(time.monotonic() - began)

    best = chosen_checkpoint(first / "jobs" / NAME)
    result = experiment.figures(learner.score_checkpoint(best, experiment.data.test))
    result |= {"cpu_s": mesh.cpu_s, "seconds": seconds, "height": int(best.name)}
    if not keep:
        mesh.remove_models()
    return result
