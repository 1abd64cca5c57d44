"""In a run with an end, real nodes wait for members that are slow, late or offline, and say so."""

import asyncio

import pytest

from shoal.aggregation.weighting.lead import Lead
from shoal.node.daemon.round_facts import RoundFacts
from shoal.node.daemon.rounds.slow_members import (
    SUMS_MISSED_MAX,
    Presence,
    SlowMembers,
    has_stopped,
)
from shoal.node.daemon.until_done import run_summary
from shoal.node.member.cut_trigger import QUIET_S
from shoal.node.settings.node_settings import TrainSettings
from shoal.node.telemetry.learning_state import learning_state
from shoal.proto import inspect_pb2
from tests.node.test_frozen_mesh import SECURE, create
from tests.node.test_run_end import EPOCHS, is_done
from tests.support.mesh import create_small_mesh, running, until

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.mark.slow
def test_a_member_that_starts_alone_leaves_a_slower_one_its_share_of_the_run(tmp_path):
    async def story():
        homes = create_small_mesh(tmp_path / "mesh", nodes=2, ends=True, epochs=EPOCHS)
        async with running(homes[:1], rounds=0, train__offline_wait_s=0.5) as [first]:
            first.training.step_seconds = 0.01
            await until(lambda: "waiting for" in learning_state(first.node.status()), [first])
            rounds = len(first.training.numbers)
            # Without a quorum, the limit for offline members does not run.
            await asyncio.sleep(2)
            assert len(first.training.numbers) == rounds
            async with running(homes[1:], rounds=0) as [second]:
                await until(lambda: is_done(first) and is_done(second), [first, second])
                return [each.node.status().training for each in (first, second)]

    fast, slow = asyncio.run(story())
    assert fast.tokens < 4 * slow.tokens
    assert not (fast.waiting_for or fast.continued_without)


@pytest.mark.slow
def test_a_run_continues_without_a_member_that_has_stopped_training_and_reports_it(tmp_path):
    async def story():
        homes = create_small_mesh(tmp_path / "mesh", nodes=2, ends=True, epochs=EPOCHS / 2)
        async with (
            running(homes[1:], rounds=1) as [second],
            running(homes[:1], rounds=0, train__offline_wait_s=1) as [first],
        ):
            await until(lambda: is_done(first), [first, second])
            return "\n".join(run_summary(first.node.status(), homes[0]))

    assert "Note: training continued without node1," in asyncio.run(story())


@pytest.mark.slow
def test_members_that_missed_each_others_deltas_do_not_wait_for_each_other(tmp_path, monkeypatch):
    heard = Lead.heard

    def only_own(lead, member, tokens, now_s):
        if member == lead._me:
            heard(lead, member, tokens, now_s)

    monkeypatch.setattr(Lead, "heard", only_own)

    async def story():
        homes = create_small_mesh(tmp_path / "mesh", nodes=2, ends=True, epochs=EPOCHS / 3)
        async with running(homes, rounds=0) as nodes:
            await until(lambda: all(map(is_done, nodes)), nodes)
            return [each.node.status().training for each in nodes]

    trainings = asyncio.run(story())
    assert max(each.round for each in trainings) > 3
    assert not any(each.continued_without for each in trainings)


@pytest.mark.slow
def test_secure_sums_include_a_slower_member(tmp_path):
    homes, sums = create(tmp_path, *SECURE, "--set=mesh.local_steps=1", "--epochs", 100), []

    async def story():
        async with running(homes, rounds=0) as nodes:
            # Its rounds take twice as long as the pause that ends a round of an open-ended run.
            nodes[2].training.step_seconds = 2 * QUIET_S
            nodes[0].model.on_anchor_change.append(sums.append)
            await until(lambda: nodes[0].node.status().training.waiting_for, nodes)
            await until(lambda: len(sums) > 1, nodes)

    asyncio.run(story())
    assert [len(each.step.members) for each in sums[:2]] == [3, 3]
    assert sums[1].height == sums[0].height + 1


def test_only_a_member_that_misses_many_consecutive_sums_is_reported():
    slow = SlowMembers(b"me", TrainSettings(), facts := RoundFacts(), Presence)
    for missing in [[b"gone", b"restarts"]] * SUMS_MISSED_MAX + [[b"gone"], [b"restarts"]]:
        slow.summed(missing)
    assert facts.skipped == {b"gone"}


@pytest.mark.parametrize(
    ("state", "expected"),
    [("starting", False), ("finished", False), ("disabled", True), ("failed: no memory", True)],
)
def test_only_a_member_that_needs_its_operator_counts_as_stopped(state, expected):
    assert has_stopped(inspect_pb2.StatusReply(training={"state": state, "round": 7})) == expected
