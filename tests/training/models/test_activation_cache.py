"""The activation cache returns what was computed, whether or not it could store it."""

import errno
import os

import pytest
import torch

from shoal.training.errors import FallbackWarning
from shoal.training.models import activation_cache
from shoal.training.models.activation_cache import ActivationCache

STATES = torch.randn(4, 3, 5, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def cache(tmp_path):
    return ActivationCache([], tmp_path)


def computed(cache, keys, states=STATES):
    """Check the activations of these indices of `states`, and return those that were computed."""
    misses = []

    def compute(missing):
        misses.extend(keys[at] for at in missing)
        return [states[keys[at]] for at in missing]

    expected = [states[key] for key in keys]
    torch.testing.assert_close(cache.get(keys, compute), expected, rtol=0, atol=0)
    return misses


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_each_entry_is_computed_once_and_keeps_its_shape_and_type(cache, dtype):
    states = [each[: 1 + number].to(dtype).T for number, each in enumerate(STATES)]
    assert computed(cache, [2, 0, 2], states) == [2, 0]
    assert computed(cache, [0, 1, 2], states) == [1]
    assert computed(cache, [1, 2, 0], states) == []


def test_entries_beyond_the_size_limit_are_recomputed(tmp_path, monkeypatch):
    monkeypatch.setattr(activation_cache, "BYTES_MAX", STATES[:2].nbytes)
    cache = ActivationCache([], tmp_path)
    with pytest.warns(FallbackWarning, match="cache is full"):  # noqa: PT031
        assert computed(cache, [0, 1, 2, 3]) == [0, 1, 2, 3]
        assert computed(cache, [0, 1, 2, 3]) == [2, 3]
    with pytest.raises(OSError, match="exceeds its disk limit"):
        cache.require_space(STATES.nbytes)
    cache.clear()
    assert computed(cache, [2, 3]) == [2, 3]
    assert computed(cache, [2, 3]) == [], "clearing frees the space"


@pytest.mark.parametrize("is_partial", [False, True])
def test_a_full_disk_only_costs_time(cache, monkeypatch, is_partial):
    pwrite = os.pwrite

    def write_to_full_disk(descriptor, content, offset):
        if is_partial:
            return pwrite(descriptor, content[:8], offset)
        raise OSError(errno.ENOSPC, "No space left on device")

    computed(cache, [0])
    with monkeypatch.context() as patch, pytest.warns(FallbackWarning, match="cache is full"):  # noqa: PT031
        patch.setattr(os, "pwrite", write_to_full_disk)
        assert computed(cache, [0, 1]) == computed(cache, [0, 1]) == [1]
    assert computed(cache, [2, 1, 0]) == [2, 1]
    assert computed(cache, [0, 1, 2]) == []


def test_no_old_entry_is_returned_after_clear(cache):
    computed(cache, [0, 1])
    assert computed(cache, [0, 1]) == []
    cache.clear()
    assert computed(cache, [1, 0], -STATES) == [1, 0]
    assert computed(cache, [0, 1], -STATES) == []
