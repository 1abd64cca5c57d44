"""A program of several processes at the door of a member learns what one process learns."""

import os
import subprocess
import threading
from contextlib import closing
from pathlib import Path

import pytest
import torch

import shoal
from shoal.training.optim.schedule import Schedule
from shoal.training.rounds import RoundOrder
from shoal.training.worker.program_session import ProgramConfig, ProgramSession
from tests.support.forks.python import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]

SIZE = 6
ROUNDS, STEPS = 2, 3
SCHEDULE = Schedule(learning_rate=0.5, warmup_tokens=0, schedule_tokens=1)
PROGRAM = f"""
import os, sys, torch
from torch import distributed
import shoal

directory, kind = sys.argv[1:]
torch.manual_seed(0)
module = torch.nn.Sequential(torch.nn.Linear({SIZE}, {SIZE}), torch.nn.Linear({SIZE}, 1))
whole = module
rank, count = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
module.register_buffer("order", torch.tensor([rank, 7]))
if count > 1:
    distributed.init_process_group("gloo")
if kind == "DDP":
    module = torch.nn.parallel.DistributedDataParallel(module, broadcast_buffers=False)
if kind == "FSDP2":
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    mesh = init_device_mesh("cpu", (count,))
    for part in module:
        fully_shard(part, mesh=mesh)
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.SGD(module.parameters(), 0.1)
data = torch.randn(100, 8, {SIZE}, generator=torch.Generator().manual_seed(7))
with shoal.join_training(directory, module) as training:
    assert whole.order.tolist() == [0, 7] and training.learning_rate == 0.5
    for step, batch in enumerate(data):
        if training.done:
            break
        if step == 1 and rank == count - 1:
            # All processes discard a replacement that only one of them has made.
            with torch.no_grad():
                next(module.parameters()).add_(100)
        loss = (module(batch[rank::count]) ** 2).mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        training.step(examples=len(batch) // count, loss=loss)
if count > 1:
    distributed.destroy_process_group()
"""


def deltas(directory: Path, kind: str) -> torch.Tensor:
    """What a program learns in some rounds, while others learn too."""
    module = torch.nn.Sequential(torch.nn.Linear(SIZE, SIZE), torch.nn.Linear(SIZE, 1))
    tensors = [(name, tuple(each.shape)) for name, each in module.named_parameters()]
    module.register_buffer("order", torch.tensor([0, 7]))
    (directory,) = shoal.create_mesh(directory, module)
    config = ProgramConfig(
        directory=directory,
        tensors=tensors,
        shard_tokens=1,
        example_tokens=1,
        batch=8,
        proximal_mu=2.0,
    )
    found = []
    with closing(ProgramSession(config, lambda there: None)) as session:
        start = torch.linspace(-1, 1, session.parameters)

        def member() -> None:
            for number in range(ROUNDS):
                session.rebase(start.numpy() * (1 + number))
                delta = torch.zeros(session.parameters)
                order = RoundOrder(
                    round=number, steps=STEPS, tokens_done=0, tokens_per_step=1, schedule=SCHEDULE
                )
                report = session.run_round(order, delta.numpy(), lambda: None)
                assert (report.steps, report.tokens) == (STEPS, 8 * STEPS)
                found.append(delta)
            session.rest()

        thread = threading.Thread(target=member, daemon=True)
        thread.start()
        several = ["-m", "torch.distributed.run", "--nproc-per-node", "2", "--standalone"]
        script = directory / "program.py"
        script.write_text(PROGRAM)
        words = [PYTHON, *([] if kind == "one process" else several), script, directory]
        subprocess.run(
            [*map(str, words), kind],
            check=True,
            timeout=150,
            env=os.environ | {"PYTHON_EXEC": PYTHON},
        )
        thread.join(20)
    return torch.stack(found)


def test_copies_and_parts_of_a_model_learn_what_one_learns(tmp_path: Path) -> None:
    alone = deltas(tmp_path / "alone", "one process")
    assert 0.01 < alone[0].abs().max() < 50
    for kind in ("DDP", "FSDP2"):
        torch.testing.assert_close(deltas(tmp_path / kind, kind), alone, rtol=1e-4, atol=1e-6)
