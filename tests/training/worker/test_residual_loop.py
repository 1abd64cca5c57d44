"""A training process that keeps the node's residual does what the node would do with it."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from shoal.compression.codec import encode
from shoal.compression.layout import Layout
from shoal.compression.residual import Residual
from shoal.compression.select import select
from shoal.gossip.conditions import Conditions, clip_scales
from shoal.training.device import keeps_residual
from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel
from shoal.training.worker.shared_vectors import SharedVectors
from tests.training.worker_process import (
    TINY_MODEL,
    WEIGHTS_IN,
    WorkerProcess,
    started_worker,
    tiny_weights,
)

BETA, START_SHARE, KEPT = 0.9, 0.3, 64
LAYOUT = Layout(
    tuple(
        int(np.prod(shape))
        for _, shape in LanguageModel(build_model(TINY_MODEL, 0)).names_and_shapes()
    )
)
# Some tensors are clipped, and others are not.
CLIP = tuple(np.geomspace(1e-6, 10.0, len(LAYOUT.sizes)))
CONDITIONS = Conditions(0, 1.0, ((bytes(32), 1.0),), CLIP, KEPT, tokens=0, trust=(1000,))


def sparsify(
    worker: WorkerProcess, number: int, conditions: Conditions | None = CONDITIONS
) -> float | None:
    """The norm of what is left; None if it is not finite."""
    given = conditions and conditions.to_bytes().hex()
    worker.send(
        "sparsify",
        tag="a",
        round=number,
        steps=3,
        beta=BETA,
        start_share=START_SHARE,
        conditions=given,
    )
    return worker.event()["norm"]


def test_it_says_and_learns_the_same_bit_for_bit() -> None:
    residual = Residual(torch.zeros(LAYOUT.total), BETA)
    weights = tiny_weights()
    with started_worker() as plain, started_worker(residual="trainer") as worker:
        vectors = SharedVectors(worker.memory_fd, LAYOUT.total)
        for number in (1, 2, 3):
            for each in (plain, worker):
                start = weights
                if each is plain:
                    start = weights - START_SHARE * residual.error.numpy()
                each.rebase(np.asarray(start), round=number - 1)
                each.order(number, steps=3)
            loss = plain.event()["loss"]
            assert worker.event()["loss"] == loss

            residual.absorb(torch.from_numpy(plain.delta(number)))
            expected = select(residual.error, LAYOUT, KEPT)
            norm = sparsify(worker, number)
            assert encode(vectors.read_delta(LAYOUT, KEPT)) == encode(expected)
            residual.subtract(expected, clip_scales(CONDITIONS, expected, 3))
            assert norm == float(residual.error.norm())
            weights = weights + np.float32(0.01)


def test_what_expired_is_said_again_and_a_broken_residual_is_reported_and_cleared() -> None:
    with started_worker(residual="trainer", learning_rate=0.0) as worker:
        vectors = SharedVectors(worker.memory_fd, LAYOUT.total)
        worker.rebase(tiny_weights(), round=0)
        worker.order(1)
        worker.event()
        expired = np.zeros(LAYOUT.total, np.float32)
        expired[7] = 3.0
        worker.slots[WEIGHTS_IN] = expired
        worker.send("put-back")
        assert worker.event() == {"event": "rebased"}
        sparsify(worker, 1)
        said = vectors.read_delta(LAYOUT, KEPT)
        assert 7 in said.indices and said.values().max() > 0
        assert sparsify(worker, 1, None) is not None, "it is kept, and nothing is said"

        worker.slots[WEIGHTS_IN] = np.nan
        worker.send("put-back")
        assert worker.event() == {"event": "rebased"}
        assert sparsify(worker, 1) is None
        worker.send("clear")
        assert sparsify(worker, 1) is not None


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_a_gpu_keeps_it_while_it_trains() -> None:
    losses = []
    weights = torch.from_numpy(tiny_weights())
    with started_worker(device="cuda", residual="auto", learning_rate=1e-2) as worker:
        vectors = SharedVectors(worker.memory_fd, LAYOUT.total)
        for number in range(1, 9):
            worker.rebase(weights.numpy(), round=number - 1)
            worker.order(number, steps=10)
            losses.append(worker.event()["loss"])
            assert sparsify(worker, number) is not None
            said = vectors.read_delta(LAYOUT, KEPT)
            said.add_to(weights, -said.scaled(clip_scales(CONDITIONS, said, 3)))
    assert losses[-1] < losses[0] - 0.1


@pytest.mark.parametrize(("billions", "expected"), [(0.124, True), (0.8, True), (1.5, False)])
def test_a_gpu_needs_room_for_it(monkeypatch, billions, expected) -> None:
    gpu = SimpleNamespace(total_memory=80e9)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: gpu)
    parameters = int(billions * 1e9)
    assert keeps_residual(torch.device("cuda"), parameters) == expected
    assert not keeps_residual(torch.device("cpu"), parameters)
