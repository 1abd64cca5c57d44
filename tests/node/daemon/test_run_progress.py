"""The number of rounds that a node's status expects."""

import asyncio
import math

from shoal.node.common.free_ports import free_ports
from testing.mesh import RunningNode, running, until
from tests.node.test_late_members import Classifier
from tests.training.tasks import tiny


def test_the_expected_rounds_count_the_keys_of_secure_aggregation(tmp_path, monkeypatch):
    tiny.examples(tmp_path / "data", "text-classification")
    secure = ("--set", "privacy.mode=none", "--set", "privacy.aggregation=masked")
    options = ("--nodes", 3, "--port", free_ports(3)[0], "--epochs", 100)
    assert tiny.init(tmp_path, "bert", *secure, *options) == 0
    monkeypatch.setattr(
        RunningNode,
        "make_training",
        lambda node, _, seed: Classifier(node.model.schema, seed, "", 1000),
    )

    async def story():
        async with running([tmp_path / "mesh" / "node0"], rounds=0) as nodes:
            await until(lambda: nodes[0].node.status().training.state == "training", nodes)
            return nodes[0].node.status(), nodes[0].training.ready["step_tokens"]

    reply, step_tokens = asyncio.run(story())
    updates = math.ceil(reply.run.length / (3 * step_tokens * reply.training.local_steps))
    assert updates > 1 and reply.run.rounds == reply.training.round + 2 * updates
