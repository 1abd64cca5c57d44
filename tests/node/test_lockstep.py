"""Real nodes with `privacy.full_batch` spend their budgets together, and the run then ends."""

import asyncio
from dataclasses import replace

import pytest

from shoal.cli.main import main
from shoal.gossip.errors import DeltaError
from shoal.node.common.free_ports import free_ports
from shoal.node.daemon.rounds.lockstep import Lockstep
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.daemon.trainer import TrainingFailed
from shoal.node.daemon.until_done import run_summary
from shoal.node.membership.governance import approve_parameters
from shoal.node.membership.issue_invitation import risk_of_forgetting
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.telemetry.mesh_state import mesh_state
from shoal.node.telemetry.validation_text import SCORING
from tests.support.mesh import MadeUpTraining, create_small_mesh, running, until
from tests.training.tasks import tiny

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

STEPS = 6


@pytest.fixture(autouse=True)
def each_round_spends_a_step(monkeypatch):
    next_result = MadeUpTraining.next_result

    async def spending(training):
        result = await next_result(training)
        done = len(training.numbers)
        return replace(result, spent={"epsilon": done, "steps": [], "steps_left": STEPS - done})

    monkeypatch.setattr(MadeUpTraining, "next_result", spending)


def create(place, nodes, *options):
    for index in range(nodes):
        rows = (f"{' '.join(each)} {index},{each[1]}" for each in tiny.PHRASES)
        (place / f"{index}.csv").write_text("\n".join(["text,label", *rows]))
    words = ("--nodes", nodes, "--port", free_ports(nodes)[0], f"--set=privacy.steps={STEPS}")
    labels = ("--labels", ",".join(tiny.COLOURS))
    assert tiny.init(place, "bert", *words, *labels, *options, data="{index}.csv") == 0
    return [place / "mesh" / f"node{index}" for index in range(nodes)]


async def finish(nodes):
    def has_ended(reply):
        return reply.privacy.done and not reply.gossip.pending_deltas

    await until(lambda: all(has_ended(each.node.status()) for each in nodes), nodes)
    return nodes[0].node.status()


def test_members_whose_updates_were_refused_do_not_wait_for_each_other(tmp_path, monkeypatch):
    add = SharedModel.add

    async def refusing(model, delta, *, own=False, **more):
        if own and delta.header.sequence == 2:
            raise DeltaError("increment-too-large", "a step is too large")
        return await add(model, delta, own=own, **more)

    monkeypatch.setattr(SharedModel, "add", refusing)

    async def story():
        async with running(create(tmp_path, 2), rounds=0) as nodes:
            return await finish(nodes)

    training = asyncio.run(story()).training
    assert training.round == STEPS and not training.continued_without
    assert "an update was refused and discarded" in training.fallbacks[0]


def test_members_wait_for_one_that_starts_late_and_is_slow(tmp_path):
    homes = create(tmp_path, 4, "--set=mesh.rounds_per_checkpoint=2")

    async def story():
        async with running(homes[:3], rounds=0, train__offline_wait_s=600) as early:
            await until(lambda: all(each.model.tokens >= 150 for each in early), early)
            await asyncio.sleep(2)
            assert [each.training.numbers for each in early] == [[1]] * 3
            assert early[0].node.status().training.waiting_for
            async with running(homes[3:], rounds=0) as late:
                late[0].training.step_seconds = 0.5
                reply = await finish(early + late)
                return reply, early[0].headers, early[0].model.conditions

    reply, headers, conditions = asyncio.run(story())
    own = [at for at, each in enumerate(headers) if each.sender.hex() == reply.node_id]
    assert len(headers) == 4 * STEPS and all(at >= 4 * done for done, at in enumerate(own))
    assert conditions.alpha == 1 and {weight for _, weight in conditions.weights} == {0.25}
    assert not reply.training.continued_without
    assert "spent its privacy budget" in risk_of_forgetting(reply, homes[0])
    assert main(["audit", str(homes[0])]) == 0


def test_members_give_up_on_an_offline_one_and_report_it(tmp_path):
    homes = create(tmp_path, 4)

    async def story():
        async with running(homes[:3], rounds=0, train__offline_wait_s=1) as nodes:
            return await finish(nodes)

    summary = "\n".join(run_summary(asyncio.run(story()), homes[0]))
    assert "training continued without" in summary and "spent epsilon 6 of 8." in summary


def test_the_run_also_ends_for_a_member_whose_training_has_failed(tmp_path):
    homes = create(tmp_path, 2)

    async def fail():
        raise TrainingFailed("out of memory")

    async def story():
        async with running(homes, rounds=0, train__offline_wait_s=1) as nodes:
            nodes[0].training.next_result = fail
            return await finish(nodes)

    reply = asyncio.run(story())
    assert reply.privacy.done and reply.training.state == "failed: out of memory"


def test_the_run_ends_if_the_training_process_dies_while_it_scores_the_result(tmp_path):
    homes = create(tmp_path, 2)

    async def story():
        async with running(homes, rounds=0) as nodes:
            training, evaluate = nodes[0].training, nodes[0].training.evaluate

            async def die_in_full(tag, weights, *, full=False):
                if full:
                    training.has_failed = True
                    raise TrainingFailed("out of memory")
                return await evaluate(tag, weights)

            training.evaluate = die_in_full
            await finish(nodes)
            await until(lambda: training.has_failed, nodes)
            await until(lambda: nodes[0].node.status().validation.stage != SCORING, nodes)

    asyncio.run(story())


def test_each_secure_sum_has_one_step_and_a_member_that_missed_some_ends_too(tmp_path):
    homes, sums = create(tmp_path, 4, "--set=privacy.secure_aggregation=true"), []

    async def story():
        async with running(homes[:3], rounds=0, train__offline_wait_s=0) as early:
            early[0].model.on_anchor_change.append(sums.append)
            early[0].training.step_seconds = 1.0
            await until(lambda: sums, early)
            async with running(homes[3:], rounds=0) as late:
                return await finish(late + early), early[0].headers

    reply, headers = asyncio.run(story())
    assert reply.training.steps > 0 and {each.steps for each in headers} == {1}
    assert len({each.height for each in sums}) >= STEPS


@pytest.mark.parametrize(
    ("settings", "left"), [({}, STEPS // 2), ({"train__reserved_share": 0}, 0)]
)
def test_a_sole_member_keeps_steps_for_later_members(tmp_path, settings, left):
    homes = create(tmp_path, 1)

    async def story():
        async with running(homes, rounds=0, **settings) as nodes:
            return await finish(nodes)

    reply = asyncio.run(story())
    assert reply.privacy.steps_left == left
    assert ("train.reserved_share=0" in "".join(run_summary(reply, homes[0]))) == bool(left)


def test_training_waits_for_the_minimum_number_of_members_which_a_quorum_can_lower(tmp_path):
    homes = create_small_mesh(tmp_path, nodes=1, min_members=3)

    async def story():
        async with running(homes, rounds=1) as [node]:
            await until(lambda: "(1 of 3)" in mesh_state(node.node.status()).sentence, [node])
            assert not node.training.numbers
            await asyncio.to_thread(approve_parameters, homes[0], {"min_members": "1"})
            await until(lambda: node.training.numbers, [node])

    asyncio.run(story())


def test_the_limit_applies_to_the_total_wait_for_each_member():
    lockstep = Lockstep(TrainSettings(slow_wait_s=10))
    assert lockstep.wait([b"a"], (), 0) == (10, (b"a",), ())
    assert lockstep.wait([], (), 6) == (0, (), ())
    assert lockstep.wait([b"a", b"b"], (), 50) == (4, (b"a", b"b"), ())
    assert lockstep.wait([b"a", b"b"], (), 55) == (5, (b"b",), (b"a",))
    assert lockstep.wait([b"c"], [b"c"], 55).seconds == 600
