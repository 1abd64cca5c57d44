"""The checkpoint that starts a stage shrinks the weights, on every path to its result."""

from dataclasses import replace

import numpy as np
import pytest

from shoal.aggregation.rules.clear import ClearRule
from shoal.aggregation.rules.masked import MaskedRule
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.rule import Roster
from shoal.aggregation.rules.shrinkage import Initial, is_relearning, shrink
from shoal.gossip.anchor import Anchor
from shoal.gossip.conditions import Stage
from shoal.gossip.errors import GossipError
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.schema import ModelSchema, TensorSchema
from tests.gossip.builders import MESH, brimful_anchor, member, members

NAMES = ("q.lora_A.weight", "q.lora_B.weight", "head.weight")
SCHEMA = ModelSchema(tuple(TensorSchema(name, (8, 400), 24) for name in NAMES))
ROSTER = Roster(MeshParameters(trust=False), members(4))
INITIAL, START = (brimful_anchor(name, SCHEMA) for name in ("initial", "trained"))
STAGE = Stage(start=2000, old_size=1000, size=2000, shrunk=360)


def values_after(rule, before, after):
    """Commit an empty cut between two stages, and return the values of each tensor."""
    first = replace(rule.first_conditions(ROSTER), stage=before)
    base, index = (DeltaIndex(MESH, SettledState.genesis(first, staleness=2)) for _ in range(2))
    conditions = replace(rule.conditions_after(base, [], ROSTER), stage=after)
    outcome = rule.apply_cut(base, START.copy(), [], conditions, {})
    tally = rule.tally(member(0), index, START.copy())
    if shortcut := tally.shortcut([]):
        assert shortcut.finish(base, [], conditions, []).root == outcome.root
    index.commit([], conditions)
    tally.commit(base, outcome, [], [], {})
    assert tally.live.root() == outcome.root
    return by_tensor(outcome.anchor)


def by_tensor(anchor):
    return anchor.array.reshape(len(NAMES), -1) / 2**24


@pytest.mark.parametrize("kind", [ClearRule, MaskedRule])
@pytest.mark.parametrize(
    ("before", "after", "kept"),
    [
        (None, STAGE, (0.8, 0.8, 0.64)),
        (STAGE, STAGE._replace(start=4000, shrunk=1000), (0, 0, 0)),
        (STAGE, STAGE._replace(size=3000), (1, 1, 1)),
        (None, None, (1, 1, 1)),
        (None, STAGE._replace(shrunk=0), (1, 1, 1)),
    ],
)
def test_only_a_new_stage_moves_the_weights_towards_the_initial_ones(kind, before, after, kept):
    rule = kind(SCHEMA, lambda *signed: True, read_initial=lambda: Initial(INITIAL, NAMES[:2]))
    initial, trained = by_tensor(INITIAL), by_tensor(START)
    expected = initial + np.array(kept)[:, None] * (trained - initial)
    assert np.allclose(values_after(rule, before, after), expected, rtol=0, atol=1e-3)


def test_shrinking_rounds_down_and_leaves_frozen_tensors_alone():
    schema = ModelSchema(tuple(TensorSchema(name, (3,), 24) for name in "ab"), frozen=1)
    anchor, initial = Anchor.zeros(schema), Anchor.zeros(schema)
    anchor.array[:] = 7
    anchor.trainable.array[:], initial.trainable.array[:] = [3, -3, 2**31 - 1], [0, 0, -(2**31)]
    shrink(anchor, Initial(initial), 0.5)
    # These values are part of the protocol.
    assert anchor.trainable.array.tolist() == [2, -1, 0] and anchor.array.tolist().count(7) == 3


def test_only_a_checkpoint_that_shrinks_needs_the_initial_weights():
    rule = ClearRule(SCHEMA, lambda *signed: True)
    assert (values_after(rule, STAGE, STAGE) == by_tensor(START)).all()
    with pytest.raises(GossipError, match="needs the initial weights"):
        values_after(rule, None, STAGE)


def test_a_stage_cannot_remove_more_than_all_training():
    conditions = ClearRule(SCHEMA, lambda *signed: True).first_conditions(ROSTER)
    with pytest.raises(GossipError, match="over 100%"):
        replace(conditions, stage=STAGE._replace(shrunk=1001))


@pytest.mark.parametrize(
    ("stage", "tokens", "expected"),
    [(STAGE, 3999, True), (STAGE, 4000, False), (STAGE._replace(shrunk=0), 2000, False)],
)
def test_a_model_relearns_in_the_first_half_of_a_stage_that_shrank_it(stage, tokens, expected):
    conditions = ClearRule(SCHEMA, lambda *signed: True).first_conditions(ROSTER)
    assert is_relearning(replace(conditions, stage=stage, tokens=tokens), end=6000) == expected
    assert not is_relearning(conditions, end=6000)
