"""A cut gives the same to whoever works it out, however much of it they can hold at once."""

import asyncio
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from shoal.aggregation.rules.clear import ClearRule
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.rule import Outcome, Roster
from shoal.aggregation.weighting.contributions import first_conditions
from shoal.compression.codec import encode
from shoal.gossip.conditions import Conditions
from shoal.gossip.delta import Delta, DeltaReference, make_delta
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.relay.settled import SettledState
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.identity.identity import verify
from shoal.node.storage.database import Database
from tests.gossip.builders import MESH, SCHEMA, hashed_anchor, hashed_delta
from tests.node.certified import keys

FOUR = keys("ABCD")
MEMBERS = [(key.id, 1000, 1000) for key in FOUR]
COMING = Roster(MeshParameters(), MEMBERS)
RULE = ClearRule(SCHEMA, verify)
SETTLED = SettledState.genesis(
    first_conditions(MEMBERS, SCHEMA, kept_per_chunk=256, alpha=1.0), staleness=2
)


def deltas() -> list[Delta]:
    """Two of each member."""
    return [
        make_delta(
            encode(hashed_delta(f"{number} of {place}")),
            mesh_id=MESH,
            sender=key.id,
            sequence=number,
            height=0,
            steps=5,
            tokens=500,
            sign=key.private.sign,
        )
        for place, key in enumerate(FOUR)
        for number in (1, 2)
    ]


# What the libraries are told so that they compute as on a processor without AVX2 and FMA.
OLD_PROCESSOR = {
    "NPY_DISABLE_CPU_FEATURES": "X86_V3 X86_V4",
    "ATEN_CPU_CAPABILITY": "default",
    "OPENBLAS_CORETYPE": "Nehalem",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
    "MKL_ENABLE_INSTRUCTIONS": "SSE4_2",
}


def worked_out() -> str:
    """What a validator attests after a cut: the root and the conditions of the next deltas."""
    base, cut = DeltaIndex(MESH, SETTLED), deltas()
    conditions = RULE.conditions_after(base, cut, COMING)
    outcome = RULE.apply_cut(base, hashed_anchor("start"), cut, conditions, {})
    return f"{outcome.root.hex()} {conditions}"


@pytest.mark.slow
def test_an_old_processor_attests_the_same() -> None:
    program = f"from {__name__} import worked_out; print(worked_out())"
    done = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, **OLD_PROCESSOR},
        cwd=Path(__file__).parents[3],
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    assert done.stdout.strip() == worked_out()


def test_a_cut_gives_the_same_whatever_the_anchor_contains_already() -> None:
    base, start, cut = DeltaIndex(MESH, SETTLED), hashed_anchor("start"), deltas()
    conditions = RULE.conditions_after(base, cut, COMING)
    assert conditions.height == 1 and conditions.alpha > 1.0
    whole = RULE.apply_cut(base, start.copy(), cut, conditions, {})
    assert whole.root != start.root()
    tally = RULE.tally(FOUR[0].id, base, start.copy())
    for delta in cut[:3]:
        base.admit(delta.header)
        tally.add(RULE.open(delta, base))
    again = tally.shortcut([delta.header.reference for delta in cut]).finish(
        base, cut, conditions, ()
    )
    assert (again.root, again.settled) == (whole.root, whole.settled)


def model_of(database, inline_bytes=0):
    return SharedModel(
        me=FOUR[0].id,
        mesh_id=MESH,
        rule=RULE,
        mesh=MeshParameters,
        committed=hashed_anchor("start"),
        settled=SETTLED,
        database=database,
        read_anchor=lambda height: hashed_anchor("start"),
        inline_bytes=inline_bytes,
    )


@pytest.mark.parametrize("inline_bytes", [0, 1 << 20])
def test_small_deltas_skip_the_models_thread_only_while_it_is_idle(tmp_path, inline_bytes):
    async def story():
        database, release, on_loop = Database(tmp_path / "node.db"), threading.Event(), []
        model = model_of(database, inline_bytes)
        loop_thread = threading.get_ident()
        model.on_anchor_change.append(
            lambda _: on_loop.append(threading.get_ident() == loop_thread)
        )
        first, *others = deltas()
        # The thread stays busy although nobody awaits its work any more.
        busy = asyncio.create_task(model.compute(release.wait))
        await asyncio.sleep(0.05)
        busy.cancel()
        adding = asyncio.create_task(model.add(first))
        await asyncio.wait([adding], timeout=0.1)
        assert not on_loop
        release.set()
        await adding
        # As in a batch from a neighbour, with one delta that has arrived twice.
        added = await asyncio.gather(*map(model.add, [*others, others[0]]))
        assert sorted(added) == [False] + [True] * len(others)
        assert on_loop[1:] == [inline_bytes > 0] * len(others)
        RULE.add(expected := hashed_anchor("start"), deltas(), DeltaIndex(MESH, SETTLED))
        assert model.live.root() == expected.root()
        await database.close()

    asyncio.run(story())


def test_what_was_attested_is_not_worked_out_again_when_it_comes_back_certified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    worked: list[Roster] = []
    conditions_after = RULE.conditions_after

    def counted(*given: Any) -> Conditions:
        worked.append(given[2])
        return conditions_after(*given)

    monkeypatch.setattr(RULE, "conditions_after", counted)

    async def story() -> None:
        database = Database(tmp_path / "node.db")
        model = model_of(database)
        for delta in deltas():
            await model.add(delta)
        cut = [DeltaReference(d.header.sender, d.header.sequence, d.header.id) for d in deltas()]
        attested = await model.outcome(cut, COMING)
        assert await model.outcome(cut, COMING) is attested
        assert await model.outcome(cut, attested.conditions) is attested
        assert worked == [COMING]
        # Half of it, or under other parameters, is another thing.
        assert (await model.outcome(cut[:4], COMING)).root != attested.root
        other = COMING._replace(mesh=MeshParameters(clip_factor=3.0))
        assert (await model.outcome(cut, other)).conditions != attested.conditions
        assert worked == [COMING, COMING, other]
        # The live anchor goes on as if the cut had been added delta by delta.
        live = model.live.root()
        await model.commit(cut[:4], await model.outcome(cut[:4], COMING))
        assert model.live.root() == live
        assert (await model.committed()).root() == (await half_of_it()).root
        await database.close()

    async def half_of_it() -> Outcome:
        base = DeltaIndex(MESH, SETTLED)
        conditions = RULE.conditions_after(base, deltas()[:4], COMING)
        return RULE.apply_cut(base, hashed_anchor("start"), deltas()[:4], conditions, {})

    asyncio.run(story())


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_commit_uses_the_result_of_a_check_in_progress(tmp_path, monkeypatch, is_cancelled):
    began, release, conditions_after = threading.Event(), threading.Event(), RULE.conditions_after
    base = DeltaIndex(MESH, SETTLED)
    conditions = conditions_after(base, deltas(), COMING)
    expected = RULE.apply_cut(base, hashed_anchor("start"), deltas(), conditions, {})

    def slow(*given):
        began.set()
        release.wait(60)
        return conditions_after(*given)

    monkeypatch.setattr(RULE, "conditions_after", slow)

    async def story():
        database = Database(tmp_path / "node.db")
        model = model_of(database)
        for delta in deltas():
            await model.add(delta)
        cut = [delta.header.reference for delta in deltas()]
        checking = asyncio.create_task(model.outcome(cut, COMING))
        await asyncio.to_thread(began.wait, 60)
        committing = asyncio.create_task(model.outcome(cut, conditions))
        await asyncio.sleep(0)
        if is_cancelled:
            checking.cancel()
        release.set()
        assert (await committing).root == expected.root
        assert is_cancelled or await committing is await checking
        await database.close()

    asyncio.run(story())
