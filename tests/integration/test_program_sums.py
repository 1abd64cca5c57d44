"""Sums, pooled metrics and replies in the rounds of a job's programs, at three operators."""

import json
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

import shoal
from tests.support.consortium import Consortium
from tests.support.flower import kill_at_exchange, write_rows

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
ROUNDS = 4
# k-means, as in docs/your-program.md. Each round is logged in the state, which survives a crash.
PROGRAM = """
import json, sys
import numpy as np
import shoal

rows = np.loadtxt(sys.argv[2], delimiter=",")[:, :2]
with shoal.join_training(sys.argv[1]) as mesh:
    while not mesh.done:
        centres = mesh.receive()["centres"]
        distances = ((rows[:, None] - centres) ** 2).sum(2)
        members = distances.argmin(1)[:, None] == np.arange(len(centres))
        total = mesh.sum({"sizes": members.sum(0), "rows": members.T @ rows})
        seen = {"sizes": total["sizes"].tolist()}
        seen |= mesh.pool({"inertia": distances.min(1).mean()}, len(rows))
        try:
            replies = mesh.gather(b"x" * len(rows) * mesh.round)
            seen["replies"] = {site: len(each) for site, each in replies.items()}
        except ValueError as error:
            seen["replies"] = str(error)
        mesh.state["log"] = [*mesh.state.get("log", []), seen]
        with open(sys.argv[2] + ".log", "w") as file:
            json.dump(mesh.state["log"], file)
        mesh.send({"centres": total["rows"] / total["sizes"][:, None]})
"""
FIRST = np.array([[-1, 0], [0, 1], [1, 0]], np.float32)


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with Consortium.of_operators(place := tmp_path_factory.mktemp("sums"), 3) as running:
        (place / "kmeans.py").write_text(PROGRAM)
        command = [sys.executable, str(place / "kmeans.py"), "{node}", "{data}"]
        for jobs, path in zip(running.jobs, write_rows(place, 3), strict=True):
            jobs.add_dataset("rows", path, command=command)
        yield running


def log_of(sites, index):
    return json.loads((sites.place / f"rows{index}.csv.log").read_text())


def test_k_means_with_integer_counts_equals_the_pooled_run_although_sites_are_killed(sites):
    options = {"dataset": "rows", "rounds": ROUNDS, "every_site": True}
    assert sites.jobs[0].propose_program("a", {"centres": FIRST}, **options)["secure_aggregation"]
    sites.accept("a", 1, 2)
    for index, number in enumerate((1, 4, 5)):
        kill_at_exchange(sites, "a", index, number)
    sites.reach("a", "finished")

    rows = np.concatenate([np.loadtxt(it, delimiter=",") for it in sites.place.glob("rows?.csv")])
    rows, centres, log = rows[:, :2], FIRST, log_of(sites, 2)
    assert len(log) == ROUNDS and log == log_of(sites, 0)
    for seen in log:
        distances = ((rows[:, None] - centres) ** 2).sum(2)
        nearest = distances.argmin(1)
        assert seen["sizes"] == np.bincount(nearest).tolist()
        assert seen["inertia"] == pytest.approx(distances.min(1).mean(), abs=1e-5)
        assert "secure_aggregation=False" in seen["replies"]
        centres = np.array([rows[nearest == each].mean(0) for each in range(3)])
    checkpoints = (sites.jobs[1].directory("a") / "checkpoints").glob("[0-9]*")
    last = max(checkpoints, key=lambda each: int(each.name))
    np.testing.assert_allclose(load_file(last / "model.safetensors")["centres"], centres, atol=1e-5)


def test_replies_of_any_size_arrive_by_name_in_a_job_with_readable_updates(sites):
    sites.jobs[:] = [shoal.Jobs(each, allow_readable_updates=True) for each in sites.directories]
    options = {"dataset": "rows", "rounds": 2, "every_site": True, "secure_aggregation": False}
    sites.jobs[0].propose_program("b", {"centres": FIRST}, **options)
    sites.accept("b", 1, 2)
    sites.reach("b", "finished")
    assert log_of(sites, 1)[-1]["replies"] == {"node0": 200, "node1": 400, "node2": 600}
