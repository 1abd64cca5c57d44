"""Real nodes on which a program does harm, and operators who undo it."""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np
import pytest
from safetensors.numpy import load_file

import shoal
from benchmarks.federated.nodes import Mesh
from shoal.node.common.free_ports import free_ports
from shoal.node.daemon.until_done import run_summary
from shoal.node.storage.audit import audit_all
from shoal.node.telemetry.harm_text import harm_lines
from shoal.node.verify.verify import verify_checkpoint
from tests.integration.test_exact_rounds import add, lab  # noqa: F401 - a fixture
from tests.support.consortium import Consortium
from tests.support.processes import command, wait_until

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

TARGET, RATES = np.array([3.0, -2.0, 1.0, 5.0]), np.array([0.3, 0.2, 0.1, 0.05])


def shoal_command(*words):
    return subprocess.run(command(*words), capture_output=True, text=True, check=False)


def descend(node, change, measure=None):
    """Move a part of the way to TARGET in each round; returns the last weights or the error."""
    try:
        with shoal.join_training(node, measure=measure) as mesh:
            for number in range(1000):
                weights = mesh.receive()["w"]
                if mesh.done:
                    return weights.copy()
                assert np.abs(weights).max() < 1e3, "no program trains from a ruined model"
                mesh.send({"w": weights + change(number, RATES * (TARGET - weights))})
    except ValueError as error:
        return str(error)


def loss(weights):
    return float(np.square(weights["w"] - TARGET).mean())


CLIMBS = """
import pathlib, sys
import shoal

try:
    with shoal.join_training(sys.argv[1], measure=lambda it: 1 + it["w"][0]) as mesh:
        while not mesh.done:
            mesh.send({"w": mesh.receive()["w"] + 1}, examples=10)
except ValueError as error:
    pathlib.Path(sys.argv[1], "told").write_text(str(error))
    raise
"""
FAULTS = {
    "opposes": lambda _, step: -step,
    "explodes later": lambda number, step: step * (1e9 if number == 6 else 1),
}


def test_a_verdict_after_the_last_round_still_undoes_the_run(lab):
    lab.create(4, rounds=2)
    lab.start()
    # A program that connects late still measures the initial model.
    for index in range(4):
        lab.until(lambda it: "program" in it.training.state, index)
    changes = [*[lambda _, step: step] * 3, lambda _, step: -20 * step]
    with ThreadPoolExecutor(4) as pool:
        *honest, told = pool.map(descend, lab.nodes, changes, [loss] * 4)
    assert all(np.allclose(each, TARGET * (1 - (1 - RATES) ** 2), atol=1e-4) for each in honest)
    assert "this node is suspended" in told


def test_a_job_that_ends_worse_than_it_began_has_failed(tmp_path):
    (program := tmp_path / "climbs.py").write_text(CLIMBS)
    with Consortium.create(tmp_path, 3, "--set", "policy.accept_jobs=program") as sites:
        for each in sites.jobs:
            each.add_dataset("any", program, command=[sys.executable, str(program), "{node}"])
        sites.jobs[0].propose_program("up", {"w": np.zeros(2, np.float32)}, dataset="any", rounds=2)
        wait_until(
            lambda: all(it.list()[0]["state"] == "failed" for it in sites.jobs if it.list()),
            [*sites.running.values()],
        )
        for each in sites.jobs:
            assert "clearly worse than the initial one" in each.list()[0]["detail"]
    told = [(each / "jobs/up/told").read_text() for each in sites.directories]
    assert all("training failed" in each and "from 1 to 3" in each for each in told)


def test_a_different_program_stays_in_until_the_validators_set_it_aside(lab):
    lab.create(4, rounds=12)
    lab.start()
    changes, reached = (
        [*[lambda _, step: step] * 3, lambda _, step: step + 8 * RATES],
        1 - (1 - RATES) ** 12,
    )
    with ThreadPoolExecutor(4) as pool:
        for each in pool.map(descend, lab.nodes, changes, [loss] * 4):
            assert np.allclose(each, (TARGET + 2) * reached, atol=1e-4)
    lab.until(lambda it: it.run.done and it.differences)
    status, odd = lab.status(), lab.status(3).node_id
    assert not status.harms and [each.node_id for each in status.differences] == [odd]
    summary = "\n".join(run_summary(status, lab.nodes[0]))
    assert "% lower without it" in summary
    assert f"shoal retrain {lab.nodes[0]} --without {odd[:8]}" in summary
    for node in lab.nodes[:3]:
        assert shoal_command("retrain", node, "--without", "node3").returncode == 0
    for index in range(3):
        lab.until(lambda it: it.restore.height and not it.run.done, index)
    with ThreadPoolExecutor(3) as pool:
        for each in pool.map(descend, lab.nodes[:3], changes):
            assert np.allclose(each, TARGET * reached, atol=1e-4)
    assert "already decided" in shoal_command("retrain", lab.nodes[3], "--without", odd).stdout
    lab.running[0].stop()
    assert "decided to train without" in (lab.nodes[0] / "model_card/README.md").read_text()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.feature("Harmful members")
def test_a_harmful_program_is_suspended_and_leaves_no_trace(lab, fault):
    lab.create(4, rounds=16)
    lab.start()
    changes = [*[lambda _, step: step] * 3, FAULTS[fault]]
    with ThreadPoolExecutor(4) as pool:
        *honest, told = pool.map(descend, lab.nodes, changes)
    assert all(np.allclose(each, TARGET * (1 - (1 - RATES) ** 16), atol=1e-4) for each in honest)
    assert "this node is suspended" in told
    lab.until(lambda it: it.run.done)
    status = lab.status()
    (harm,) = status.harms
    assert harm.node_id == lab.status(3).node_id and harm.suspended and harm.is_undone
    assert harm.evidence and status.restore.height and status.restore.source == 0
    assert "is suspended, because 3 members" in "\n".join(run_summary(status, lab.nodes[0]))
    assert "labels in another order" in shoal_command("status", lab.nodes[3]).stdout
    if fault != "opposes":
        return
    for node in lab.nodes[:3]:
        assert shoal_command("admit", node, harm.node_id).returncode == 0
    lab.until(lambda it: not it.harms, 3)
    lab.running[0].stop()
    assert "returned to the initial model" in (lab.nodes[0] / "model_card/README.md").read_text()


@pytest.mark.parametrize("is_secure", [False, True])
def test_running_statistics_do_not_hide_a_program_that_negates_its_updates(tmp_path, is_secure):
    random, size = np.random.default_rng(0), 1 << 17
    target, rates = random.normal(0, 0.01, size), random.uniform(0.05, 0.4, size)
    initial = {"w": np.zeros(size, np.float32), "variance": np.ones(512, np.float32)}
    mesh, port = Mesh(tmp_path, 4), free_ports(4)[0]
    options = {"host": "127.0.0.1", "port": port, "rounds": 10, "secure_aggregation": is_secure}
    shoal.create_mesh(mesh.nodes[0].parent, initial, nodes=4, **options)

    def train(index, factor):
        own = np.random.default_rng(index + 1)
        with suppress(ValueError), shoal.join_training(mesh.nodes[index]) as member:
            while (start := member.receive()) and not member.done:
                changes = {
                    "w": rates * (target - start["w"]) + own.normal(0, 2e-4, size),
                    "variance": 0.3 * (own.normal(20, 5, 512) - start["variance"]),
                }
                member.send({n: np.float32(start[n] + factor * changes[n]) for n in start})
            return start["w"].copy()

    with ThreadPoolExecutor(4) as pool, mesh.stack:
        mesh.node(mesh.nodes[0].parent, "run", mesh.nodes[0].parent)
        *honest, suspended = pool.map(train, range(4), [1, 1, 1, -1])
    assert suspended is None
    assert all(np.allclose(each, target * (1 - (1 - rates) ** 10), atol=3e-3) for each in honest)


@pytest.mark.parametrize("strategy", ["fedavg", "delta-log"])
def test_a_restore_survives_a_crash_and_can_be_audited(lab, strategy):
    options = {"rounds_per_checkpoint": 1} if strategy == "delta-log" else {}
    lab.create(1, strategy=strategy, examples=10**6, **options)
    lab.start()
    (node,) = lab.nodes
    with shoal.join_training(node) as mesh:
        while not (node / "checkpoints/5").exists():
            add(mesh, 1e-3)
    assert "choose an earlier one" in shoal_command("restore", node, 10**6).stderr
    assert "returns to checkpoint 2" in shoal_command("restore", node, 2).stdout
    lab.until(lambda it: it.restore.number)
    lab.running[0].kill()
    lab.start()
    lab.until(lambda it: it.restore.height)
    restored, source = (node / f"checkpoints/{each}" for each in (lab.status().restore.height, 2))
    wait_until(restored.exists, [lab.running[0]])
    proof = verify_checkpoint(restored)
    assert proof.record.anchor_root == verify_checkpoint(source).record.anchor_root
    assert "returned to checkpoint 2" in "\n".join(proof.lines())
    audits, _ = audit_all(node)
    assert all(each.reproduced for each in audits) and 2 in [each.restores for each in audits]
    with shoal.join_training(node) as mesh:
        assert np.array_equal(mesh.receive()["w"], load_file(source / "model.safetensors")["w"])


def test_expelling_a_member_can_drop_its_updates(lab):
    lab.create(3, rounds=3)
    lab.start()
    steps = [lambda _, step, size=size: size for size in (1, 1, 4)]
    with ThreadPoolExecutor(3) as pool:
        assert [each[0] for each in pool.map(descend, lab.nodes, steps)] == [6] * 3
    third = lab.status(2).node_id
    for node in lab.nodes:
        shoal_command("expel", node, third, "--restore")
    lab.until(lambda it: it.restore.height and it.evicted and not it.run.done)
    lab.until(lambda it: it.restore.height, 1)
    with ThreadPoolExecutor(2) as pool:
        assert [each[0] for each in pool.map(descend, lab.nodes[:2], steps)] == [3] * 2


def test_an_archived_checkpoint_is_used_like_any_other(lab, tmp_path):
    lab.create(1)
    lab.start()
    (node,) = lab.nodes
    with shoal.join_training(node) as mesh:
        for _ in range(14):
            add(mesh, 1)
    wait_until(lambda: not (node / "checkpoints/10").exists(), [lab.running[0]])
    assert shoal_command("verify", node / "archive/10").returncode == 0
    shoal.create_mesh(tmp_path / "new", node / "checkpoints/10")
    refusal = shoal_command("restore", node, 9).stderr
    assert re.search(r"no longer has checkpoint 9; it has 0, 10, \d+ to \d+, ", refusal)
    assert shoal_command("restore", node, 10).returncode == 0
    lab.until(lambda it: it.restore.height)
    assert load_file(lab.last_checkpoint() / "model.safetensors")["w"][0] == 10


@pytest.mark.timeout(300)
def test_a_collapsed_secure_round_of_a_small_model_is_undone(lab):
    lab.create(4, secure_aggregation=True, rounds=10)
    lab.start()
    changes = [
        *[lambda number, step: step * (number < 3)] * 3,
        lambda number, step: step * (number < 3) + 400 * (number == 3),
    ]
    with ThreadPoolExecutor(4) as pool:
        [*pool.map(descend, lab.nodes, changes, [loss] * 4)]
    lab.until(lambda it: it.restore.height and it.run.done)
    assert loss(load_file(lab.last_checkpoint() / "model.safetensors")) < loss({"w": 0})
    status = lab.status()
    assert status.restore.collapse_objections >= 3 and not status.harms
    assert "The model collapsed" in "\n".join(harm_lines(status))
    assert all(each.reproduced for each in audit_all(lab.nodes[0])[0])
