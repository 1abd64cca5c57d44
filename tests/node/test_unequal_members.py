"""Members whose datasets differ greatly in size train for about the same number of epochs."""

import asyncio
import json

import pytest

from shoal.node.storage.audit import audit_checkpoint
from shoal.node.storage.genesis import load_genesis, parse_document
from tests.node.test_frozen_mesh import SECURE, create
from tests.node.test_run_end import is_done
from tests.support.mesh import MadeUpTraining, running, until, until_rebuilt
from tests.training.tasks import tiny

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.slow
def test_a_large_member_gets_most_of_the_run_and_checkpoints_pass_the_audit(tmp_path, monkeypatch):
    sizes = [8000, 1000, 1000]

    async def shard_tokens(self):
        self.ready["batch_bounds"] = (4, 32)
        return sizes.pop()

    monkeypatch.setattr(MadeUpTraining, "shard_tokens", shard_tokens)
    homes = create(tmp_path, "--epochs=2", "--set=mesh.local_steps=10")

    async def story():
        async with running(homes, rounds=0, retention__keep_whole=100) as nodes:
            await until(lambda: nodes[0].node.state.run_tokens() >= 20_000, nodes)
            await until(lambda: all(map(is_done, nodes)), nodes)
            height = await until_rebuilt(nodes, nodes[0].height)
            return height, [each.node.status().training for each in nodes]

    height, trainings = asyncio.run(story())
    small, _, large = sorted(trainings, key=lambda each: each.shard_tokens)
    assert large.tokens > 10_000 and large.tokens / large.round > 2 * small.tokens / small.round
    assert not any(each.continued_without for each in trainings)
    assert audit_checkpoint(homes[0] / "checkpoints" / str(height)).reproduced


@pytest.mark.parametrize(
    "options", [(), SECURE, ("--epochs=0",), ("--set=mesh.proportional_batches=false",)]
)
def test_only_a_new_finite_run_without_privacy_has_proportional_batches(tmp_path, options):
    genesis = load_genesis(create(tmp_path, *options)[0] / "genesis")[0]
    assert genesis.parameters.proportional_batches == (not options)
    content = json.loads(genesis.document)
    del content["parameters"]["proportional_batches"]
    assert not parse_document(json.dumps(content).encode()).parameters.proportional_batches


def test_proportional_batches_are_refused_with_secure_aggregation(tmp_path, capsys):
    tiny.examples(tmp_path / "data", "text-classification")
    assert tiny.init(tmp_path, "bert", *SECURE, "--nodes=3", "--set=mesh.proportional_batches=true")
    assert "proportional_batches needs a run of fixed length" in capsys.readouterr().err
