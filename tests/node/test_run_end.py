"""A run ends once all text has been learned, and goes on when somebody comes with more."""

import asyncio
from pathlib import Path

import pytest

from shoal.node.daemon.trainer import Evaluated
from shoal.node.storage.checkpoint_dirs import best_height
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from shoal.recipe.run_plan import CHECKPOINTS
from shoal.training.scores import Score
from tests.node.settings.test_mesh_parameters_story import joined
from tests.support.mesh import MadeUpTraining, RunningNode, create_small_mesh, running, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

# Of the 130,000 tokens that two initial members have.
EPOCHS = 0.02


def is_done(node: RunningNode) -> bool:
    reply = node.node.status()
    # A checkpoint can complete the run while a member is still in its last round.
    has_stopped = reply.training.state == "finished"
    return reply.run.done and has_stopped and not reply.gossip.pending_deltas


def test_a_run_ends_for_all_and_goes_on_with_a_new_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def much_text(training: MadeUpTraining) -> int:
        return 60_000

    async def ever_worse(
        training: MadeUpTraining, tag: str, weights: Path, full=False
    ) -> Evaluated:
        return Evaluated(Score({"loss": 1 + int(tag.split()[0]) / 10}), 0.0)

    monkeypatch.setattr(MadeUpTraining, "evaluate", ever_worse)

    async def story() -> None:
        homes = create_small_mesh(tmp_path / "mesh", nodes=2, ends=True, epochs=EPOCHS)
        async with running(homes, rounds=0) as nodes:
            await until(lambda: all(map(is_done, nodes)), nodes)
            replies = [node.node.status() for node in nodes]
            assert len({reply.run.length for reply in replies}) == 1
            assert nodes[0].height >= CHECKPOINTS - 2
            # By then it would have been deleted, had it not been the best one.
            await until(lambda: {best_height(home) for home in homes} == {1}, nodes)
            assert all(1 in checkpoint_directories(home) for home in homes)

            monkeypatch.setattr(MadeUpTraining, "shard_tokens", much_text)
            third = await joined(tmp_path / "third", nodes[0])
            try:
                everybody = [*nodes, third]
                rounds = [reply.training.round for reply in replies]
                await until(lambda: nodes[0].node.state.run_tokens() > replies[0].run.length, nodes)
                await until(lambda: all(map(is_done, everybody)), everybody)
                after = [node.node.status().training.round for node in nodes]
                assert all(new > old for new, old in zip(after, rounds, strict=True))
            finally:
                await third.stop()

    asyncio.run(story())
