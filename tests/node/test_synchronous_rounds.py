"""With `round_wait_s`, each round starts from the deltas of all members' previous rounds."""

import asyncio

import pytest

from tests.support.mesh import ROUND_SECONDS, create_small_mesh, running, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]


def test_fast_members_wait_for_a_slow_one(tmp_path):
    directories = create_small_mesh(
        tmp_path, local_steps=1, rounds_per_checkpoint=100, round_wait_s=600.0
    )

    async def story():
        async with running(directories, rounds=8) as nodes:
            nodes[-1].training.step_seconds = 4 * ROUND_SECONDS
            applied = []
            for node in nodes:

                def order_round(number, node=node, order=node.training.order_round, **values):
                    applied.append((number, node.model.applied))
                    order(number, **values)

                node.training.order_round = order_round
            await until(lambda: all(each.model.applied == 32 for each in nodes), nodes)
            return applied

    applied = asyncio.run(story())
    assert {number for number, _ in applied} >= {*range(2, 9)}
    assert all(deltas >= 4 * (number - 1) for number, deltas in applied)


def test_synchronous_rounds_go_on_across_checkpoints_and_without_a_failed_member(tmp_path):
    directories = create_small_mesh(
        tmp_path, local_steps=1, rounds_per_checkpoint=4, round_wait_s=0.5
    )

    async def story():
        async with running(directories, rounds=0) as nodes:
            await until(lambda: nodes[0].model.height >= 2, nodes)
            await nodes.pop().stop()
            height = nodes[0].model.height
            await until(lambda: all(each.model.height >= height + 3 for each in nodes), nodes)
            return [len(each.training.numbers) for each in nodes]

    assert min(asyncio.run(story())) >= 12
