"""Real nodes whose sums travel in slices."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import load_file

import shoal
from shoal.aggregation.rules.exact import ExactRule
from shoal.aggregation.rules.sliced import PARAMETERS_MIN
from shoal.aggregation.rules.sliced_clear import ClearSlicedRule
from shoal.aggregation.sliced.check import WRONG_SLICE
from shoal.client.arrays import Diverged
from shoal.gossip.delta import Delta
from shoal.node.storage.audit import audit_all
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from shoal.node.storage.checkpoints import read_blobs
from shoal.node.storage.genesis import load_genesis
from shoal.node.verify.verify import verify_checkpoint
from tests.integration.test_exact_rounds import lab  # noqa: F401
from tests.integration.test_harmful_members import shoal_command
from tests.node.test_nat_relay import close_off
from tests.support.consortium import Consortium, say
from tests.support.forks.python import PYTHON
from tests.support.processes import run_node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

FIRST = np.random.default_rng(0).normal(0, 0.1, 2 * PARAMETERS_MIN).astype(np.float32)
CHANGES = np.random.default_rng(1).normal(0, 0.01, (6, len(FIRST))).astype(np.float32)
EXAMPLES = (1000, 20_000, 3000, 400, 5000, 600)
# Keys, heads, the owners' sums and statements, but no whole update.
SLICED = {b"K", b"H", b"S", b"C"}
PROGRAM = """
import sys
import shoal

with shoal.join_training(sys.argv[1], dataset_size=200) as mesh:
    w = mesh.receive()["w"]
    while not mesh.done:
        mesh.send({"w": w / 2}, steps=1)
        w = mesh.receive()["w"]
"""


def train(node, site, factor=1):
    try:
        with shoal.join_training(node) as mesh:
            while True:
                weights = mesh.receive()["w"]
                if mesh.done:
                    return weights
                mesh.send({"w": weights + factor * CHANGES[site]}, examples=EXAMPLES[site])
    except Diverged as error:
        return str(error)


def run(lab, rounds):  # noqa: F811
    with ThreadPoolExecutor(count := len(lab.nodes)) as pool:
        results = [*pool.map(train, lab.nodes, range(count))]
    lab.until(lambda it: it.run.done)
    lab.last_checkpoint()
    audits, _ = audit_all(lab.nodes[0])
    assert all(each.reproduced for each in audits) and lab.status().training.mesh_rounds == rounds
    return results, audits


def tags_in(node):
    """The tags of the messages in the checkpoints that a node has kept, but not measurements."""
    logs = node.glob("checkpoints/*/deltas.bin")
    blobs = (each for log in logs for each in read_blobs(log, 1 << 24))
    frames = [Delta.from_bytes(each, frame_bytes_max=1 << 24).frame for each in blobs]
    return {each[:1] for each in frames if each[:1] != b"W" or len(each) > len(FIRST)}


@pytest.mark.parametrize(("count", "secure"), [(4, True), (6, False)], ids=["secure", "clear"])
def test_members_without_open_ports_get_the_mean_for_few_model_sizes(lab, count, secure):  # noqa: F811
    lab.create(count, {"w": FIRST}, rounds=6, secure_aggregation=secure)
    for node in lab.nodes[-2:]:
        close_off(node)
    lab.start()
    for index in range(count):
        lab.until(lambda it: sum(p.state == "connected" for p in it.peers) == count - 1, index)
    results, audits = run(lab, 6)
    expected = FIRST + 6 * np.average(np.float64(CHANGES[:count]), 0, EXAMPLES[:count])
    assert all(np.abs(each - expected).max() < 1e-5 for each in results)
    assert not any(each.blamed for each in audits)
    verify_checkpoint(lab.last_checkpoint())
    assert tags_in(lab.nodes[0]) == SLICED
    # Whole updates would be five or six times the model.
    received = sum(lab.status(count - 1).received_bytes.values())
    assert received < 6 * 2.5 * FIRST.nbytes


def test_an_owner_that_is_lost_in_a_round_loses_no_update(lab):  # noqa: F811
    lab.create(4, {"w": FIRST}, rounds=2, secure_aggregation=True, round_deadline_s=5)
    close_off(lab.nodes[2])
    lab.start()
    with ExitStack() as stack:
        meshes = [stack.enter_context(shoal.join_training(node)) for node in lab.nodes]
        for sites in range(4), range(3):
            starts = [mesh.receive()["w"] for mesh in meshes]
            if len(sites) < 4:
                lab.running[3].kill()
            for site in sites:
                meshes[site].send({"w": starts[site] + CHANGES[site]}, examples=EXAMPLES[site])
        means = (np.average(np.float64(CHANGES[:n]), 0, EXAMPLES[:n]) for n in (4, 3))
        assert np.abs(meshes[2].receive()["w"] - FIRST - sum(means)).max() < 1e-5


def test_a_huge_update_in_a_large_mesh_is_undone(lab):  # noqa: F811
    lab.create(6, {"w": FIRST}, rounds=3)
    lab.start()
    with ThreadPoolExecutor(6) as pool:
        *honest, told = pool.map(train, lab.nodes, range(6), [1] * 5 + [1e5])
    expected = FIRST + 3 * np.average(np.float64(CHANGES[:5]), 0, EXAMPLES[:5])
    assert "suspended" in told and all(np.abs(each - expected).max() < 1e-5 for each in honest)
    lab.until(lambda it: it.run.done)
    lab.last_checkpoint()
    assert all(each.reproduced for each in audit_all(lab.nodes[0])[0])


@pytest.mark.parametrize(
    ("strategy", "arithmetic", "rule"),
    [("diloco", 3, ClearSlicedRule), ("diloco", 2, ExactRule), ("median", 3, ExactRule)],
)
def test_stored_meshes_and_medians_keep_whole_updates(lab, strategy, arithmetic, rule):  # noqa: F811
    lab.create(6, {"w": FIRST}, strategy=strategy)
    genesis, *_ = load_genesis(lab.nodes[0] / "genesis")
    assert (
        type(replace(genesis, recipe=replace(genesis.recipe, arithmetic=arithmetic)).rule) is rule
    )


def test_sites_without_open_ports_sum_the_slices_of_a_job(tmp_path):
    sites = Consortium.create(tmp_path, 3)
    (tmp_path / "program.py").write_text(PROGRAM)
    for node in sites.directories[1:]:
        close_off(node)
    sites.jobs = [shoal.Jobs(each, notify=lambda note: None) for each in sites.directories]
    with sites:
        options = {"dataset": "table", "rounds": 2, "secure_aggregation": True}
        sites.jobs[0].propose_program("large", {"w": FIRST}, **options)
        sites.accept("large", 1, 2)
        sites.reach("large", "finished")
        assert len({*sites.roots(1, "large")}) == 1
        place = sites.jobs[1].directory("large")
        assert tags_in(place) == SLICED
        model = load_file(newest_checkpoint(place) / "model.safetensors")
        assert np.abs(model["w"] - FIRST / 4).max() < 1e-5
        say("audit", sites.directories[1], "--job", "large")


def test_a_member_that_adds_wrongly_is_named_and_the_run_goes_on_without_it(lab):  # noqa: F811
    lab.create(4, {"w": FIRST}, rounds=6, secure_aggregation=True)
    lab.start(0, 1, 2)
    lab.running[3] = run_node(lab.nodes[3], program=(PYTHON, "-m", "tests.support.lying_node"))
    (*honest, told), audits = run(lab, 6)
    (harm,) = lab.status().harms
    assert harm.suspended and harm.evidence == WRONG_SLICE and "suspended" in told
    assert {*(each for it in audits for each in it.blamed.items())} == {(harm.node_id, WRONG_SLICE)}
    # The mesh has trained again without it.
    rounds, *_ = np.linalg.lstsq(np.float64(CHANGES[:4].T), honest[0] - FIRST, rcond=None)
    assert np.abs(FIRST + rounds @ CHANGES[:4] - honest[0]).max() < 1e-5
    rounds *= sum(EXAMPLES[:4]) / np.array(EXAMPLES[:4])
    # In the round after the restore, each member has scaled its update by a secret factor.
    assert abs(rounds[3]) < 1e-3 and all(5 < each < 7 for each in rounds[:3]), rounds


def test_a_member_that_cancels_the_others_progress_is_named_and_can_be_set_aside(lab):  # noqa: F811
    # A few values dominate each update, so the blur hides the cosines of the sketches.
    target = np.zeros_like(FIRST)
    target[:: len(FIRST) // 256] = 1 / 8

    def loss(weights):
        return float(np.square(weights["w"] - target).sum())

    def descend(node, factor):
        with shoal.join_training(node, measure=loss) as mesh:
            while True:
                weights = mesh.receive()["w"]
                if mesh.done:
                    return loss({"w": weights})
                mesh.send({"w": weights + 0.02 * factor * (target - weights)}, examples=100)

    lab.create(5, {"w": 0 * FIRST}, rounds=8, secure_aggregation=True)
    lab.start()
    with ThreadPoolExecutor(5) as pool:
        losses = [*pool.map(descend, lab.nodes, [1, 1, 1, 1, -3.5])]
    assert losses == pytest.approx([4 * 0.998**16] * 5, 1e-3)
    lab.until(lambda it: it.run.done and it.differences)
    assert [each.node_id for each in lab.status().differences] == [lab.status(4).node_id]
    assert ", round 8" in verify_checkpoint(lab.last_checkpoint()).lines()[2]
    for node in lab.nodes[:4]:
        assert shoal_command("retrain", node, "--without", "node4").returncode == 0
    for index in range(4):
        lab.until(lambda it: it.restore.height and "your program" in it.training.state, index)
    with ThreadPoolExecutor(4) as pool:
        # In the round after the restore, each member scales its update by a secret factor.
        assert all(4 * 0.98**18 < it < 4 * 0.98**14 for it in pool.map(descend, lab.nodes, [1] * 4))
