"""Data that is added to a mesh after the run has ended."""

import asyncio

import numpy as np
import pytest
from safetensors.numpy import load_file

from shoal.node.common.errors import UserError
from shoal.node.common.free_ports import free_ports
from shoal.node.daemon.until_done import is_settled
from shoal.node.storage.audit import audit_all, audit_checkpoint
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from shoal.node.storage.genesis import load_document
from shoal.node.telemetry.validation_text import advice_to_continue
from shoal.node.verify.verify import verify_checkpoint
from shoal.recipe.choose import STAGE_SHRINK
from tests.node.inviting import joined
from tests.node.membership.test_follow import advanced, followed
from tests.node.membership.test_issue_invitation import shoal
from tests.node.test_growth import leave
from tests.node.test_run_end import is_done
from tests.support.mesh import (
    QUICK,
    TINY_MODEL,
    MadeUpTraining,
    RunningNode,
    create_small_mesh,
    running,
    until,
)
from tests.support.processes import CONSENT
from tests.training.base_models import write_base
from tests.training.tasks import tiny

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

SHRINK = f"--set=mesh.stage_shrink={STAGE_SHRINK}"


class Classifier(MadeUpTraining):
    """Its deltas leave out the frozen tensors, which only its starting weights have."""

    def __init__(self, schema, seed, label, size):
        super().__init__(schema.trainable.layout.total, seed)
        self.ready["dominant_label"], self.size = label, size
        self._weights = np.zeros(schema.layout.total, np.float32)

    async def weights_slot(self, used=None):
        return self._weights

    def _read(self, weights):
        return super()._read(None)


def create(place, monkeypatch, later, *options):
    """Return the first member's directory. `later` has the label and size of each later start."""
    tiny.examples(place / "data", "text-classification")
    assert tiny.init(place, "bert", "--port", free_ports(1)[0], *options) == 0
    home = place / "mesh" / "node0"
    starts = iter([("red", load_document(home / "genesis")[0].run_plan.initial_size), *later])
    monkeypatch.setattr(
        RunningNode,
        "make_training",
        lambda node, _, seed: Classifier(node.model.schema, seed, *next(starts)),
    )
    return home


def test_each_late_member_gets_a_stage_and_different_labels_shorten_rounds(tmp_path, monkeypatch):
    home = create(tmp_path, monkeypatch, [("blue", 700), ("", 500)])

    async def story():
        async with running([home], rounds=0, retention__keep_whole=100) as nodes:
            first = nodes[0]

            def has_ended():
                ends = {each.node.state.run_tokens() for each in nodes}
                has_all = len(first.model.conditions.members) == len(nodes)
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
            assert first.model.mesh_now.round_wait_s and not first.model.mesh().round_wait_s

    asyncio.run(story())
    audits, _ = audit_all(home)
    assert audits and not any(each.problems for each in audits)
    verify_checkpoint([*checkpoint_directories(home).values()][-1])


def test_a_late_member_shrinks_a_classifier_which_a_follower_downloads(tmp_path, monkeypatch):
    home = create(tmp_path, monkeypatch, [("", 700)], SHRINK)

    async def story():
        async with followed(tmp_path, rounds=0, keep_whole=100, mesh=[home]) as followed_mesh:
            follower, stubs, nodes = followed_mesh
            first = nodes[0]
            await until(lambda: is_done(first), nodes)
            nodes.append(await joined(tmp_path / "second", first, QUICK))
            await until(lambda: first.model.conditions.stage and all(map(is_done, nodes)), nodes)
            logs = await advanced(follower, stubs, first.model.height)
            assert "follow.refused" not in {entry["event"] for entry in logs}

    asyncio.run(story())
    audits, _ = audit_all(home)
    (shrunk,) = (each for each in audits if each.shrinkage)
    assert shrunk.shrinkage == STAGE_SHRINK and not any(each.problems for each in audits)
    (home / "genesis" / "anchor.bin").unlink()
    with pytest.raises(UserError, match="starts a stage, so auditing it needs the initial model"):
        audit_checkpoint(checkpoint_directories(home)[shrunk.height])


def test_more_data_resumes_the_run_and_its_end_reports_an_offline_member(tmp_path, monkeypatch):
    home = create(tmp_path, monkeypatch, [("", 10), ("", 900)])

    async def story():
        async with running([home], rounds=0) as nodes:
            await until(lambda: is_done(nodes[0]), nodes)
            nodes.append(await joined(tmp_path / "second", nodes[0], QUICK))
            await until(lambda: len(nodes[0].model.conditions.members) == 2, nodes)
            await until(lambda: all(map(is_done, nodes)), nodes)
            assert not nodes[0].node.status().validation.absent_members
            length = nodes[0].node.state.run_tokens()
        async with running([home], rounds=0) as nodes:
            node = nodes[0].node
            await until(lambda: node.state.run_tokens() > length + 2 * 900, nodes)
            await until(lambda: is_done(nodes[0]) and node.state.validation.absent_members, nodes)
            return advice_to_continue(node.status())

    advice = asyncio.run(story())
    assert "1 of 2 members offline" in advice and "--epochs 6" in advice


def test_a_restarted_node_does_not_end_before_it_has_read_its_data(tmp_path, monkeypatch):
    home = create(tmp_path, monkeypatch, [("", 900)])

    async def story():
        async with running([home], rounds=0) as nodes:
            await until(lambda: nodes[0].node.state.validation.stage == "exchanged", nodes)
        monkeypatch.setattr(Classifier, "shard_tokens", lambda _: asyncio.Event().wait())
        async with running([home], rounds=0) as nodes:
            await until(lambda: nodes[0].node.state.validation.mesh_members, nodes)
            return nodes[0].node.status()

    reply = asyncio.run(story())
    assert reply.run.done and not is_settled(reply, reply.checkpoints[-1].height)


def create_with_adapters(place, monkeypatch):
    """Return the first member's directory and the base model."""
    write_base(base := place / "base", TINY_MODEL)
    (home,) = create_small_mesh(
        place,
        nodes=1,
        base=base,
        lora={"rank": 2},
        ends=True,
        epochs=0.01,
        stage_shrink=0.75,
        min_rate_share=0.1,
    )
    size = load_document(home / "genesis")[0].run_plan.initial_size
    monkeypatch.setattr(MadeUpTraining, "shard_tokens", lambda _: asyncio.sleep(0, size))
    return home, base


def test_an_invitation_warns_of_offline_members_and_a_vote_keeps_the_adapters(
    tmp_path, monkeypatch, capsys
):
    home, base = create_with_adapters(tmp_path, monkeypatch)

    async def invitation(*options):
        capsys.readouterr()
        assert await shoal("invite", home, *options, *CONSENT) == 0
        return capsys.readouterr().err

    async def add_member(name, nodes):
        first, before = nodes[0], nodes[0].model.conditions.stage
        await until(lambda: is_done(first), nodes)
        nodes.append(await joined(tmp_path / name, first, QUICK, flags={"train.base": str(base)}))
        await until(
            lambda: first.model.conditions.stage != before and all(map(is_done, nodes)), nodes
        )
        return first.model.conditions.stage

    async def story():
        async with running([home], rounds=0) as nodes:
            second = await add_member("second", nodes)
            assert second.shrunk == 750 and "warning" not in await invitation()
        async with running([home], rounds=0) as nodes:
            node = nodes[0].node
            await until(lambda: node.state.member.liveness.dead, nodes)
            assert f"shoal parameters {home} --set stage_shrink=0" in await invitation()
            assert "warning" not in await invitation("--role", "follower")
            assert await shoal("parameters", home, "--set", "stage_shrink=0") == 0
            await until(lambda: not node.status().mesh_parameters.stage_shrink, nodes)
            warning = await invitation()
            assert "is down" in warning and "stage_shrink" not in warning
            third = await add_member("third", nodes)
            assert third.start > second.start and not third.shrunk

    asyncio.run(story())
    verify_checkpoint([*checkpoint_directories(home).values()][-1])


def test_an_invitation_warns_that_shrinking_erases_a_member_that_left(
    tmp_path, monkeypatch, capsys
):
    home = create(tmp_path, monkeypatch, [("", 700)], SHRINK)

    async def story():
        async with running([home], rounds=0) as nodes:
            first = nodes[0]
            nodes.append(await joined(tmp_path / "second", first, QUICK))
            await until(lambda: first.model.conditions.stage and all(map(is_done, nodes)), nodes)
            leave(nodes[1])
            await until(lambda: first.node.status().consensus.members_left, [first])
            capsys.readouterr()
            assert await shoal("invite", home, *CONSENT) == 0

    asyncio.run(story())
    warning = capsys.readouterr().err
    assert "warning: 1 member has left" in warning and "--set stage_shrink=0" in warning


def test_a_late_member_shrinks_the_adapters_and_lowers_the_learning_rate(tmp_path, monkeypatch):
    home, base = create_with_adapters(tmp_path, monkeypatch)
    may_train, next_result = asyncio.Event(), MadeUpTraining.next_result

    async def held_back(training):
        await may_train.wait()
        return await next_result(training)

    monkeypatch.setattr(MadeUpTraining, "next_result", held_back)

    async def story():
        may_train.set()
        async with running([home], rounds=0, retention__keep_whole=100) as nodes:
            first = nodes[0]
            await until(lambda: is_done(first), nodes)
            height, rate = first.model.height, first.training.schedule["learning_rate"]
            # Without deltas, the checkpoint that starts the stage shows the shrinkage alone.
            may_train.clear()
            nodes.append(
                await joined(tmp_path / "second", first, QUICK, flags={"train.base": str(base)})
            )
            await until(lambda: first.model.conditions.stage, nodes)
            heights = height, first.model.height
            may_train.set()
            await until(lambda: all(map(is_done, nodes)), nodes)
            await until(lambda: len({each.model.live.root() for each in nodes}) == 1, nodes)
            for each in nodes:
                assert each.training.schedule["learning_rate"] == pytest.approx(rate / 2)
            return heights

    places = [checkpoint_directories(home)[height] for height in asyncio.run(story())]
    before, after = (load_file(each / "adapter_model.safetensors") for each in places)
    for name, values in before.items():
        assert not np.allclose(after[name], values)
        assert ".lora_A." in name or after[name] == pytest.approx(values / 2, abs=1e-6)
    audits, _ = audit_all(home)
    assert audits and not any(each.problems for each in audits)
    (shrunk,) = (each for each in audits if each.shrinkage)
    assert shrunk.lines()[-1] == "a new stage moved the weights 75% of the way to the initial ones"
    verify_checkpoint(places[1])
