"""The sample of a large model: the same values as there, and the same judgement of members."""

import numpy as np
import pytest
import torch

from shoal.aggregation.weighting import sample as sampling
from shoal.aggregation.weighting.contribution_trust import FLOOR_PERMILLE, next_trust
from shoal.aggregation.weighting.contributions import contribution_of, first_conditions
from shoal.aggregation.weighting.gain import Contribution, measure_gain
from shoal.aggregation.weighting.sample import Sample
from shoal.compression.codec import SparseDelta
from shoal.compression.layout import CHUNK
from shoal.compression.select import select
from shoal.gossip.conditions import FULL_PERMILLE
from shoal.gossip.schema import ModelSchema, TensorSchema
from tests.gossip.builders import header, member

SIZES = (40 * CHUNK + 7, 5, 3 * CHUNK, 90 * CHUNK, 100)
SCHEMA = ModelSchema(
    tuple(TensorSchema(f"t{at}", (size,), 24 - 2 * (at % 2)) for at, size in enumerate(SIZES))
)
LAYOUT = SCHEMA.layout
IDS = [bytes([number]) * 32 for number in range(8)]
EPOCH = first_conditions(
    [(member(who), 1, 1000) for who in range(1, 9)], SCHEMA, kept_per_chunk=64, alpha=1.0
)


def delta_of(seed: int, common: float = 0.0) -> SparseDelta:
    """Noise, and so much of a direction that all deltas share."""
    own, shared = np.random.default_rng(seed), np.random.default_rng(0)
    values = own.normal(size=LAYOUT.total) + common * shared.normal(size=LAYOUT.total)
    return select(torch.from_numpy(1e-3 * values).float(), LAYOUT, 64)


def dense(delta: SparseDelta) -> np.ndarray:
    values = np.zeros(delta.layout.total, np.float32)
    values[delta.indices] = delta.values()
    return values


def test_it_has_the_values_of_some_chunks_and_of_each_tensor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sampling, "PARAMETERS", LAYOUT.total // 4)
    sample, delta = Sample(SCHEMA, IDS), delta_of(1)
    assert 0.1 < sample.schema.layout.total / LAYOUT.total < 0.4
    assert [tensor.fraction_bits for tensor in sample.schema.tensors] == [24, 22, 24, 22, 24]
    whole = dense(delta)
    chunks = zip(LAYOUT.chunk_offsets[:-1], LAYOUT.chunk_offsets[1:], sample._chosen, strict=True)
    expected = np.concatenate([whole[start:end] for start, end, chosen in chunks if chosen])
    np.testing.assert_array_equal(dense(sample.of(delta)), expected)
    # Another cut has another one, and the order of its deltas does not matter.
    assert (Sample(SCHEMA, IDS[::-1])._chosen == sample._chosen).all()
    assert (Sample(SCHEMA, IDS[1:])._chosen != sample._chosen).any()


def test_a_small_model_is_measured_whole() -> None:
    sample, delta = Sample(SCHEMA, IDS), delta_of(1)
    assert sample._chosen.all()
    np.testing.assert_array_equal(dense(sample.of(delta)), dense(delta))


def test_members_are_judged_as_by_the_whole_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sampling, "PARAMETERS", LAYOUT.total // 4)
    deltas = [delta_of(who, common=2.0) for who in range(1, 8)]
    attacker = deltas[0]
    deltas.append(
        SparseDelta(
            attacker.layout,
            64,
            attacker.indices,
            3 - attacker.codes,
            attacker.centroids,
            attacker.counts[:, ::-1],
        )
    )
    sample = Sample(SCHEMA, IDS)

    def parts(sampled: bool) -> list[Contribution]:
        return [
            contribution_of(
                header(member(who), 1),
                delta,
                conditions=EPOCH,
                schema=SCHEMA,
                load=lambda delta=delta: sample.of(delta) if sampled else delta,
            )
            for who, delta in enumerate(deltas, 1)
        ]

    gain = measure_gain(parts(sampled=True), sample.schema)
    expected = measure_gain(parts(sampled=False), SCHEMA)
    assert gain is not None and expected is not None
    assert float(gain) == pytest.approx(float(expected), rel=0.02)
    trust = next_trust({}, parts(sampled=True), sample.schema)
    assert trust.pop(member(8)) == FLOOR_PERMILLE
    assert set(trust.values()) == {FULL_PERMILLE}
