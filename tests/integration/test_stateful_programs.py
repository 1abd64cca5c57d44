"""SCAFFOLD, whose sites keep state, equals its reference whatever is killed; programs stop early.

KILLS="program:1,site:2,..." chooses what is killed in which round, and WIDTH=200000 has the sums
sliced.
"""

import json
import os
import signal
from pathlib import Path

import numpy as np
import psutil
import pytest
from safetensors.numpy import load_file

import shoal
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from tests.integration.test_exact_rounds import lab  # noqa: F401 - a fixture
from tests.support.consortium import Consortium, say

# ruff: noqa: F811

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

SITES, ROUNDS, STEPS, RATE = 3, 6, 5, 0.1
WIDTH = int(os.environ.get("WIDTH", "3"))
KILLS = [each.split(":") for each in os.environ.get("KILLS", "program:2,site:4").split(",")]
# Site i minimises (1 + 2i) |x - i|^2 / 2. It says where it is in a file, just before `send`.
PROGRAM = f"""
import json, os, sys
import numpy as np
import shoal

with shoal.join_training(sys.argv[1]) as mesh:
    site, state = mesh.sites.index(mesh.site), mesh.state
    while not mesh.done:
        shared = mesh.receive()
        if mesh.round > mesh.hyperparameters.get("stop_after", mesh.rounds) and mesh.stop():
            break
        x, own = shared["x"], state.get("own", 0)
        for _ in range({STEPS}):
            x = x - {RATE} * ((1 + 2 * site) * (x - site) - own + shared["c"])
        state["own"] = own - shared["c"] + (shared["x"] - x) / {STEPS * RATE}
        state.setdefault("rounds", []).append(mesh.round)
        with open(f"{{sys.argv[1]}}/at-{{mesh.round}}", "w") as file:
            file.write(str(os.getpid()))
        mesh.send({{"x": x, "c": shared["c"] + state["own"] - own}}, examples=10)
    with open(f"{{sys.argv[1]}}/end.json", "w") as file:
        json.dump([mesh.site, mesh.round, mesh.rounds, state["rounds"]], file)
"""
START = np.linspace(-1, 1, WIDTH, dtype=np.float32)


def reference(rounds):
    """SCAFFOLD with option II, for all sites at once and in float64."""
    sites = np.arange(SITES)[:, None]
    x, own = START.astype(float), np.zeros((SITES, WIDTH))
    for _ in range(rounds):
        c, local = own.mean(0), np.tile(x, (SITES, 1))
        for _ in range(STEPS):
            local -= RATE * ((1 + 2 * sites) * (local - sites) - own + c)
        own, x = own - c + (x - local) / (STEPS * RATE), local.mean(0)
    return {"x": x, "c": own.mean(0)}


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    place = tmp_path_factory.mktemp("scaffold")
    with Consortium.create(place, SITES) as sites:
        (place / "program.py").write_text(PROGRAM)
        yield sites


def propose(sites, name, **options):
    model = {"x": START, "c": np.zeros(WIDTH, np.float32)}
    sites.jobs[0].propose_program(
        name, model, dataset="table", rounds=ROUNDS, every_site=True, **options
    )
    sites.accept(name, 1, 2)
    assert sites.jobs[0].site.job(name).proposal.is_secure


def check_end(sites, name, rounds):
    """Compare every site's model with the reference, and return the proposer's summary."""
    sites.reach(name, "finished")
    assert len({*sites.roots(0, name)}) == 1
    for index, jobs in enumerate(sites.jobs):
        place = jobs.directory(name)
        model = load_file(newest_checkpoint(place) / "model.safetensors")
        for key, expected in reference(rounds).items():
            np.testing.assert_allclose(model[key], expected, rtol=0, atol=1e-5)
        every_round = [*range(1, rounds + 1)]
        ended = json.loads((place / "end.json").read_text())
        assert ended == [f"node{index}", rounds, rounds, every_round]
    return " ".join(sites.jobs[0].wait(name)["outcome"]["summary"])


def kill_site(sites, index):
    """Kill -9 a site's daemon, its job and its program, and start it again."""
    for each in psutil.Process(sites.running[index].pid).children(recursive=True):
        each.kill()
    sites.kill(index)
    sites.start(index)


def test_scaffold_equals_its_reference_although_a_program_and_a_site_are_killed(sites):
    propose(sites, "scaffold")
    for number, (what, round) in enumerate(KILLS):
        index = (1 + number) % SITES
        mark: Path = sites.directories[index] / "jobs/scaffold" / f"at-{round}"
        sites.until(lambda mark=mark: mark.exists() and mark.read_text())
        if what == "site":
            kill_site(sites, index)
        else:
            os.kill(int(mark.read_text()), signal.SIGKILL)
    summary = check_end(sites, "scaffold", ROUNDS)
    assert "the program at node1" in summary and "was started again" in summary


def test_programs_end_a_job_early_together(sites):
    propose(sites, "early", hyperparameters={"stop_after": 2})
    summary = check_end(sites, "early", 2)
    assert summary.startswith("Training finished") and "started again" not in summary


def count(mesh, rounds):
    """Add 1 to the weight and to the state, and return what each round began with."""
    seen = []
    while len(seen) < rounds and not mesh.done:
        weights = mesh.receive()
        seen.append((mesh.round, mesh.state.get("count", 0), round(float(weights["w"][0]))))
        mesh.state["count"] = mesh.state.get("count", 0) + 1
        mesh.send({"w": weights["w"] + 1})
    return seen


def test_the_state_returns_with_a_restored_checkpoint(lab):
    lab.create(1, rounds=8)
    lab.start()
    with shoal.join_training(lab.nodes[0]) as mesh:
        assert count(mesh, 9) == [(n + 1, n, n) for n in range(8)]
    say("restore", lab.nodes[0], 2)
    lab.until(lambda it: it.restore.height and not it.run.done)
    with shoal.join_training(lab.nodes[0]) as mesh:
        assert count(mesh, 9) == [(n + 1, n, n) for n in range(2, 8)]
        assert mesh.restores == 1


def test_with_delta_log_a_site_counts_its_own_rounds_across_a_crash(lab):
    lab.create(1, strategy="delta-log", learning_rate=1.0)
    lab.start()
    with shoal.join_training(lab.nodes[0]) as mesh:
        seen = count(mesh, 5)
        lab.running[0].kill()
        lab.start()
        seen += count(mesh, 5)
    rounds = [each[0] for each in seen]
    assert rounds[:5] == [1, 2, 3, 4, 5] and sorted({*rounds}) == [*range(1, max(rounds) + 1)]
    assert all(round == state + 1 for round, state, _ in seen)
