"""Members that join a classifier's mesh one after another, each after the run has ended."""

import asyncio

import numpy as np

from shoal.node.common.free_ports import free_ports
from shoal.node.storage.audit import audit_all
from shoal.node.storage.checkpoint_dirs import checkpoint_directories
from shoal.node.verify.verify import verify_checkpoint
from testing.mesh import QUICK, MadeUpTraining, RunningNode, running, until
from tests.node.inviting import joined
from tests.node.test_run_end import is_done
from tests.training.tasks import tiny


class Classifier(MadeUpTraining):
    """Its deltas leave out the frozen tensors, which only its starting weights have."""

    def __init__(self, schema, seed, label):
        super().__init__(schema.trainable.layout.total, seed)
        self.ready["dominant_label"] = label
        self._weights = np.zeros(schema.layout.total, np.float32)

    async def weights_slot(self, used=None):
        return self._weights

    async def evaluate(self, tag, weights, *, full=False):
        return await super().evaluate(tag, None, full=full)


def test_each_late_member_gets_a_stage_and_different_labels_shorten_rounds(tmp_path, monkeypatch):
    labels = iter(["red", "blue", ""])
    monkeypatch.setattr(
        RunningNode,
        "make_training",
        lambda node, _, seed: Classifier(node.model.schema, seed, next(labels)),
    )
    tiny.examples(tmp_path / "data", "text-classification")
    assert tiny.init(tmp_path, "bert", "--port", free_ports(1)[0]) == 0
    home = tmp_path / "mesh" / "node0"

    async def story():
        async with running([home], rounds=0, retention__keep_whole=100) as nodes:
            first = nodes[0]

            def has_ended():
                ends = {each.node.state.run_tokens() for each in nodes}
                has_all = len(first.model.terms.members) == len(nodes)
                return has_all and len(ends) == 1 and all(map(is_done, nodes))

            async def add_member(name):
                trained = first.model.tokens
                first.training.steps.clear()
                nodes.append(await joined(tmp_path / name, first, QUICK))
                await until(has_ended, nodes)
                # Ten epochs suited the first member's data alone.
                size = sum(first.node.state.shards().values())
                spans = {each.node.state.run_span() for each in nodes}
                assert spans == {(trained, trained + 3 * size)}

            await until(has_ended, nodes)
            assert first.training.steps[0] == 5
            await add_member("second")
            await until(lambda: len(first.node.state.labels_of_members()) == 2, nodes)
            await add_member("third")
            # A member that is faster than the others may take up to four times the steps.
            assert max(first.training.steps) < 5 and first.node.status().training.local_steps == 1
            assert first.node.status().training.rounds_per_checkpoint == 40

    asyncio.run(story())
    audits, _ = audit_all(home)
    assert audits and not any(each.problems for each in audits)
    verify_checkpoint([*checkpoint_directories(home).values()][-1])
