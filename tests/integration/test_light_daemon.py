"""Only a training process loads torch and transformers. These tests need new interpreters."""

import re
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import psutil
import pytest

import shoal
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.node_settings import load_settings
from tests.support.processes import CONSENT, Process, command, invite, run_node, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

# Every process lists its imports on stderr.
PYTHON = (sys.executable, "-X", "importtime")
SHOAL = (*PYTHON, "-m", "shoal.node")
PROGRAM = """
import sys, time, shoal
with shoal.join_training(sys.argv[1], measure=lambda weights: 1.0) as mesh:
    while True:
        weights = mesh.receive()["w"]
        time.sleep(0.2)
        mesh.send({"w": weights + 0.01})
"""


def libraries(log):
    imported = set(re.findall(r"^import time:.*\| +(\w+)$", log, re.MULTILINE))
    assert "shoal" in imported
    return imported & {"torch", "transformers"}


def join(directory, token, port, *extra):
    words = ("join", "--token", token, "--dir", directory, "--listen", f"127.0.0.1:{port}")
    return Process(directory, *words, *CONSENT, extra=extra, program=SHOAL)


def test_nodes_without_a_model_are_one_process_without_torch(tmp_path):
    port = free_ports(3)[0]
    weights = {"w": np.zeros(100, np.float32)}
    (first,) = shoal.create_mesh(
        tmp_path, weights, nodes=1, host="127.0.0.1", port=port, rounds_per_checkpoint=2
    )
    with ExitStack() as stack:

        def train(directory):
            log = stack.enter_context(open(f"{directory}-program.log", "w"))
            program = subprocess.Popen([*PYTHON, "-c", PROGRAM, directory], stderr=log)
            stack.callback(program.wait)
            stack.callback(program.kill)

        def shoal_says(*words):
            done = subprocess.run(command(*words, program=SHOAL), capture_output=True, text=True)
            assert done.returncode == 0 and not libraries(done.stderr)
            return done.stdout.strip()

        nodes = [run_node(first, "train.own_mean_rounds=2", program=SHOAL)]
        stack.callback(lambda: [node.stop() for node in nodes])
        train(first)
        wait_until(lambda: nodes[0].events("checkpoint.committed"), nodes)
        token = shoal_says("invite", first, "--uses", "2", *CONSENT)
        nodes.append(join(tmp_path / "trains", token, port + 1))
        nodes.append(join(tmp_path / "relays", token, port + 2, "train.enabled=false"))
        wait_until((tmp_path / "trains" / "node.toml").exists, nodes)
        train(tmp_path / "trains")
        wait_until(lambda: len(nodes[1].events("round.published")) > 2, nodes)
        wait_until(lambda: all(len(n.events("checkpoint.committed")) > 2 for n in nodes), nodes)
        shoal_says("status", tmp_path / "trains")
        assert not any(node.children() for node in nodes)
        assert [node.stop() for node in nodes] == [0, 0, 0]
    logs = [*tmp_path.glob("*.log")]
    assert len(logs) == 5 and not any(libraries(log.read_text()) for log in logs)


@pytest.mark.skipif(sys.platform != "linux", reason="lists the mapped libraries")
def test_a_node_that_joins_with_a_model_leaves_torch_to_its_training_process(tmp_path):
    port = free_ports(2)[0]
    init = ("init", tmp_path, "--nodes", "1", "--host", "127.0.0.1", "--port", port)
    subprocess.run(command(*init), check=True)
    nodes = [run_node(tmp_path / "node0", "train.enabled=false")]
    try:
        wait_until(lambda: nodes[0].events("node.listening"), nodes)
        (tmp_path / "text.txt").write_text("".join(f"Line {n} is short.\n\n" for n in range(3000)))
        data = f"train.data={tmp_path / 'text.txt'}"
        nodes.append(join(tmp_path / "new", invite(tmp_path / "node0"), port + 1, data))
        wait_until(lambda: nodes[1].events("round.published"), nodes)
        processes = (psutil.Process(nodes[1].pid), *nodes[1].children())
        has_torch = [any("libtorch" in m.path for m in each.memory_maps()) for each in processes]
        assert has_torch == [False, True]
        assert not load_settings(tmp_path / "new").train.program
    finally:
        for node in nodes:
            node.stop()
