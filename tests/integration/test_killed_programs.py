"""A program of one's own and its node are killed again and again: training goes on, no checkpoint
is lost, and nothing counts twice. KILLS=20 for more of them."""

import json
import os
import random
import subprocess
import time
from pathlib import Path

import pytest
import torch

import shoal
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from tests.support.forks.python import PYTHON
from tests.support.processes import materialised_height, run_node, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

KILLS = int(os.environ.get("KILLS", "6"))
EXAMPLES = 7
# Notes each exchange before it takes place.
PROGRAM = f"""
import sys, time, shoal
with shoal.join_training(sys.argv[1]) as mesh, open(sys.argv[2], "a", buffering=1) as said:
    while True:
        weights = mesh.receive()
        time.sleep(0.02)
        said.write("x\\n")
        mesh.send({{name: each * 0.99 for name, each in weights.items()}}, examples={EXAMPLES})
"""


def test_killing_costs_what_was_not_sent_and_nothing_else(tmp_path: Path) -> None:
    chance = random.Random(1)
    (node,) = shoal.create_mesh(
        tmp_path / "lab", torch.nn.Linear(30, 30), port=free_ports(1)[0], host="127.0.0.1"
    )
    address, said = load_settings(node).node.inspect_listen, tmp_path / "said"
    member = run_node(node)

    def started() -> subprocess.Popen[bytes]:
        return subprocess.Popen([PYTHON, "-c", PROGRAM, str(node), str(said)])

    program = started()
    heights = []
    try:
        wait_until(lambda: materialised_height(address) >= 1, [member])
        for number in range(KILLS):
            time.sleep(chance.uniform(0, 1.5))
            heights.append(materialised_height(address))
            if number % 3 == 2:
                member.kill()
                member = run_node(node)
            else:
                program.kill()
                program.wait()
                program = started()
            known = heights[-1]
            wait_until(lambda known=known: materialised_height(address) > known, [member])  # type: ignore[misc]
        assert heights == sorted(heights)
        program.kill()
        # The rounds on their way are in the next checkpoint, or in none.
        assert member.stop() == 0
    finally:
        program.kill()
        program.wait()
        if member.alive:
            member.kill()
    learned = json.loads((newest_checkpoint(node) / "checkpoint.json").read_text())["tokens"]
    assert 0 < learned <= EXAMPLES * len(said.read_text().splitlines())
