"""Batch sizes follow the datasets' sizes, and the weights make every example count equally."""

from dataclasses import replace

import pytest

from shoal.aggregation.rules.clear import ClearRule
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.next_conditions import next_conditions
from shoal.aggregation.rules.rule import Roster
from shoal.aggregation.weighting.batch_sizes import applied_factors, batch_factors
from shoal.gossip.delta import COUNTER_MAX, TOKENS_MAX
from tests.aggregation.weighting.test_conditions import contributions
from tests.gossip.builders import SCHEMA, epoch, member

MESH = MeshParameters(proportional_batches=True, trust=False)
IDS = [member(number) for number in range(1, 5)]
SIZES = (900, 400, 100, 100)
BY_ROOT = pytest.approx([3 / 7, 2 / 7, 1 / 7, 1 / 7])


def roster(sizes=SIZES, mesh=MESH):
    return Roster(mesh, [(each, size, 1000) for each, size in zip(IDS, sizes, strict=True)])


def cut(batches, deltas=(2, 2, 2, 2), steps=(5, 5, 5, 5)):
    parts = []
    for part in contributions(4, max(deltas), epoch(0, 4)):
        index = IDS.index(part.member)
        tokens = max(1, steps[index] * batches[index])
        if part.sequence <= deltas[index]:
            parts.append(replace(part, steps=steps[index], tokens=tokens, usual_tokens=tokens))
    return parts


def weights(parts, **options):
    return [*map(next_conditions(epoch(0, 4), parts, roster(**options), SCHEMA).weight_of, IDS)]


@pytest.mark.parametrize(
    ("sizes", "factors"),
    [
        ([], []),
        ([0, 0], [1, 1]),
        ([125, 100, 75], [1, 1, 1]),
        ([100, 100, 0, 0], [1, 1, 1, 1]),
        ([200, 50, 50], [2, 0.5, 0.5]),
        ([300, 75, 24, 1], [3, 0.75, 0.25, 0.25]),
    ],
)
def test_batches_differ_only_if_a_dataset_is_much_larger_than_the_mean(sizes, factors):
    assert [*batch_factors(dict(enumerate(sizes))).values()] == factors


@pytest.mark.parametrize(
    ("sizes", "batches", "applied"),
    [
        ([4, 1, 1], {}, [2, 0.5, 0.5]),
        ([4, 1, 1], {1: 8, "former member": 99}, [2, 0.5, 0.5]),
        ([4, 1, 1], {0: 32, 1: 8, 2: 8}, [2, 0.5, 0.5]),
        ([4, 1, 1], {0: 16, 1: 16, 2: 16}, [1, 1, 1]),
        ([4, 1, 1], {0: 16, 1: 8, 2: 8}, [1.5, 0.75, 0.75]),
        ([1, 1, 1], {0: 256, 1: 8, 2: 8}, [1, 1, 1]),
    ],
)
def test_a_fixed_batch_size_does_not_count_as_scaled(sizes, batches, applied):
    factors = batch_factors(dict(enumerate(sizes)))
    assert [*applied_factors(factors, batches).values()] == pytest.approx(applied)


def test_proportional_batches_are_weighted_by_the_root_of_the_size_from_the_start():
    first = ClearRule(SCHEMA, lambda *signed: True).first_conditions(roster())
    assert [*map(first.weight_of, IDS)] == BY_ROOT
    assert weights(cut((36, 16, 4, 4))) == BY_ROOT


def test_a_member_without_a_delta_is_expected_to_scale_its_batch():
    assert weights(cut((36, 16, 4, 4), deltas=(0, 2, 2, 2))) == BY_ROOT


@pytest.mark.parametrize("deltas", [(2, 2, 2, 2), (9, 4, 1, 1)])
def test_equal_batches_have_the_weights_of_other_meshes(deltas):
    parts = cut((8, 8, 8, 8), deltas)
    assert weights(parts) == pytest.approx(weights(parts, mesh=MeshParameters(trust=False)))


def test_a_stored_mesh_still_divides_by_the_whole_batch_size():
    assert weights(cut((36, 16, 4, 4)), mesh=MeshParameters(trust=False)) == [0.25] * 4


def test_an_audit_reproduces_the_conditions_in_any_order_and_without_the_sizes():
    parts = cut((36, 16, 4, 4), deltas=(2, 3, 3, 3))
    parts[0] = replace(parts[0], tokens=50, usual_tokens=50)
    conditions = next_conditions(epoch(0, 4), parts, roster(), SCHEMA)
    assert next_conditions(epoch(0, 4), parts[::-1], roster(), SCHEMA) == conditions
    audited = roster([1] * 4)._replace(weights=conditions.weights)
    assert next_conditions(epoch(0, 4), parts, audited, SCHEMA) == conditions


@pytest.mark.parametrize("size", [0, COUNTER_MAX])
@pytest.mark.parametrize(("batch", "steps"), [(0, 2**32 - 1), (1, 1), (TOKENS_MAX, 1)])
def test_no_claim_exceeds_the_cap_or_changes_the_ratios_of_the_others(size, batch, steps):
    found = weights(cut((batch, 16, 4, 4), steps=(steps, 5, 5, 5)), sizes=(size, *SIZES[1:]))
    assert found[0] <= 3 / 4 and found[1] == pytest.approx(2 * found[2])
