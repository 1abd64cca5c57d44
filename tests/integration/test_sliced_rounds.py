"""Real nodes whose secure sums travel in slices."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import shoal
from shoal.aggregation.rules.sliced import PARAMETERS_MIN
from shoal.aggregation.sliced.check import WRONG_SLICE
from shoal.node.storage.audit import audit_all
from shoal.training.client.arrays import Diverged
from tests.integration.test_exact_rounds import lab  # noqa: F401
from tests.support.forks.python import PYTHON
from tests.support.processes import run_node

pytestmark = [pytest.mark.timeout(300), pytest.mark.xdist_group("processes")]

FIRST = np.random.default_rng(0).normal(0, 0.1, 2 * PARAMETERS_MIN).astype(np.float32)
CHANGES = np.random.default_rng(1).normal(0, 0.01, (4, len(FIRST))).astype(np.float32)
EXAMPLES = (1000, 20_000, 3000, 400)


def train(node, site):
    try:
        with shoal.join_training(node) as mesh:
            while True:
                weights = mesh.receive()["w"]
                if mesh.done:
                    return weights
                mesh.send({"w": weights + CHANGES[site]}, examples=EXAMPLES[site])
    except Diverged as error:
        return str(error)


def run(lab, rounds):  # noqa: F811
    with ThreadPoolExecutor(4) as pool:
        results = [*pool.map(train, lab.nodes, range(4))]
    lab.until(lambda it: it.run.done)
    lab.last_checkpoint()
    audits, _ = audit_all(lab.nodes[0])
    assert all(each.reproduced for each in audits) and lab.status().training.mesh_rounds == rounds
    return results, audits


def test_the_mean_is_right_and_a_member_sends_few_model_sizes(lab):  # noqa: F811
    lab.create(4, {"w": FIRST}, rounds=6, secure_aggregation=True)
    lab.start()
    results, audits = run(lab, 6)
    expected = FIRST + 6 * np.average(np.float64(CHANGES), 0, EXAMPLES)
    assert all(np.abs(each - expected).max() < 1e-5 for each in results)
    assert not any(each.blamed for each in audits)
    # The first round has words of 64 bits. Whole updates would be six times the model.
    received = sum(lab.status().received_bytes.values())
    assert received < (3.5 + 5 * 1.75) * FIRST.nbytes


def test_a_member_that_adds_wrongly_is_named_and_the_run_goes_on_without_it(lab):  # noqa: F811
    lab.create(4, {"w": FIRST}, rounds=6, secure_aggregation=True)
    lab.start(0, 1, 2)
    lab.running[3] = run_node(lab.nodes[3], program=(PYTHON, "-m", "tests.support.lying_node"))
    (*honest, told), audits = run(lab, 6)
    (harm,) = lab.status().harms
    assert harm.suspended and harm.evidence == WRONG_SLICE and "suspended" in told
    assert {*(each for it in audits for each in it.blamed.items())} == {(harm.node_id, WRONG_SLICE)}
    # The mesh has trained again without it.
    rounds, *_ = np.linalg.lstsq(np.float64(CHANGES.T), honest[0] - FIRST, rcond=None)
    assert np.abs(FIRST + rounds @ CHANGES - honest[0]).max() < 1e-5
    rounds *= sum(EXAMPLES) / np.array(EXAMPLES)
    # In the round after the restore, each member has sent only a share of its update.
    assert abs(rounds[3]) < 1e-3 and all(5 < each < 6.11 for each in rounds[:3]), rounds
