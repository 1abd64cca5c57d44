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

NAMES = ("q.lora_A.weight", "q.lora_B.weight", "embed.lora_embedding_B", "flora_Bias", "head")
SCHEMA = ModelSchema(tuple(TensorSchema(name, (100,), 24) for name in NAMES))
ROSTER = Roster(MeshParameters(trust=False), members(4))
START = brimful_anchor("adapters", SCHEMA)
HALF_A_RUN = Stage(start=2000, old_size=1000, size=2000, repeats=500)


def scales_after(rule, before, after):
    """Commit an empty cut between two stages, and return the factor of each tensor."""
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
    old, new = (
        each.array.reshape(len(NAMES), -1).astype(float) for each in (START, outcome.anchor)
    )
    scales = (old * new).sum(1) / (old * old).sum(1)
    assert np.allclose(new, scales[:, None] * old, rtol=0, atol=2)
    return scales.tolist()


@pytest.mark.parametrize("kind", [ClearRule, MaskedRule])
@pytest.mark.parametrize(
    ("shrink", "before", "after", "scale"),
    [
        (0.8, None, HALF_A_RUN, 0.6),
        (1.0, HALF_A_RUN, HALF_A_RUN._replace(start=4000, repeats=1000), 0.0),
        (0.8, HALF_A_RUN, HALF_A_RUN._replace(size=3000), 1.0),
        (0.8, None, None, 1.0),
        (0.0, None, HALF_A_RUN, 1.0),
    ],
)
def test_only_a_new_stage_scales_one_matrix_of_each_adapter(kind, shrink, before, after, scale):
    rule = kind(SCHEMA, lambda *signed: True, stage_shrink=shrink)
    assert scales_after(rule, before, after) == pytest.approx([1, scale, scale, 1, 1], abs=1e-4)


def test_a_stage_cannot_repeat_more_than_a_whole_run():
    terms = ClearRule(SCHEMA, lambda *signed: True).first_terms(ROSTER)
    with pytest.raises(GossipError, match="exceeds a whole run"):
        replace(terms, stage=HALF_A_RUN._replace(repeats=1001))
