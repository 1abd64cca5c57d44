"""The checkpoint that starts a stage shrinks the adapters, on every path to its result."""

from dataclasses import replace

import numpy as np
import pytest

from shoal.gossip.errors import GossipError
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.rule.clear import ClearRule
from shoal.gossip.rule.masked import MaskedRule
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.rule import Roster
from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.gossip.weighting.delta_terms import Stage
from tests.gossip.builders import MESH, brimful_anchor, member, members

NAMES = ("q.lora_A.weight", "q.lora_B.weight", "k.lora_A.weight", "head.weight")
SCHEMA = ModelSchema(tuple(TensorSchema(name, (8, 400), 24) for name in NAMES))
ROSTER = Roster(MeshParameters(trust=False), members(4))
START = brimful_anchor("adapters", SCHEMA)
STAGE = Stage(start=2000, old_size=1000, size=2000, shrunk=360)


def values_after(rule, before, after):
    """Commit an empty cut between two stages, and return the values of each tensor."""
    first = replace(rule.first_terms(ROSTER), stage=before)
    base, index = (DeltaIndex(MESH, SettledState.genesis(first, staleness=2)) for _ in range(2))
    terms = replace(rule.terms_after(base, [], ROSTER), stage=after)
    outcome = rule.apply_cut(base, START.copy(), [], terms, {})
    tally = rule.tally(member(0), index, START.copy())
    if shortcut := tally.shortcut([]):
        assert shortcut.finish(base, [], terms, []).root == outcome.root
    index.commit([], terms)
    tally.commit(base, outcome, [], [], {})
    assert tally.live.root() == outcome.root
    return outcome.anchor.array.reshape(len(NAMES), -1) / 2**24


@pytest.mark.parametrize("kind", [ClearRule, MaskedRule])
@pytest.mark.parametrize(
    ("before", "after", "scale"),
    [
        (None, STAGE, 0.8),
        (STAGE, STAGE._replace(start=4000, shrunk=1000), 0.0),
        (STAGE, STAGE._replace(size=3000), 1.0),
        (None, None, 1.0),
        (None, STAGE._replace(shrunk=0), 1.0),
    ],
)
def test_only_a_new_stage_moves_the_adapters_towards_new_ones(kind, before, after, scale):
    rule = kind(SCHEMA, lambda *signed: True)
    old = START.array.reshape(len(NAMES), -1) / 2**24
    expected = scale * old + (1 - scale) * new_adapters()
    assert np.allclose(values_after(rule, before, after), expected, rtol=0, atol=1e-3)


def new_adapters():
    rule = ClearRule(SCHEMA, lambda *signed: True)
    return values_after(rule, None, STAGE._replace(shrunk=1000))


def test_new_adapters_are_initialised_as_in_peft():
    query, zeros, key, head = new_adapters()
    assert not zeros.any() and (head * 2**24 == START.array[-len(head) :]).all()
    assert query.max() == pytest.approx(1 / 20, rel=0.01) == -query.min()
    assert query.std() == pytest.approx(1 / 20 / 3**0.5, rel=0.05)
    assert abs(np.corrcoef(query, key)[0, 1]) < 0.1
    # These values are part of the protocol.
    assert (query[:3] * 2**24).tolist() == [713_343, 148_172, -513_894]


def test_a_stage_cannot_remove_more_than_the_whole_adapters():
    terms = ClearRule(SCHEMA, lambda *signed: True).first_terms(ROSTER)
    with pytest.raises(GossipError, match="over 100%"):
        replace(terms, stage=STAGE._replace(shrunk=1001))
