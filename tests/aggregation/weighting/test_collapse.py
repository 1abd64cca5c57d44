"""A collapse leaves a model far worse than before training; slow rises are none."""

import math

import numpy as np
import pytest

from shoal.aggregation.weighting.collapse import (
    is_leap,
    last_sound,
)
from shoal.aggregation.weighting.decline import is_clearly_worse, is_running_away


@pytest.mark.parametrize(
    ("losses", "sound"),
    [
        ([0.7, 0.6, 0.55, 37], 2),
        ([0.7, 0.55, 0.6, math.nan], 1),
        ([0.7, 0.2, 0.9], 1),
        ([0.7, 2, 20], 0),
        ([0.7, 0.1, 0.6], None),
        ([0.7, 0.3, 0.6, 1.2, 2.4], None),
        ([0.7, 5], None),
        ([0.7], None),
    ],
)
def test_the_height_to_restore(losses, sound):
    assert last_sound(losses[0], dict(enumerate(losses)), is_repeated=False) == sound


def test_a_smaller_rise_counts_after_a_first_collapse():
    assert last_sound(0.7, {4: 0.3, 5: 0.6}, is_repeated=True) == 4


@pytest.mark.parametrize(
    ("loss", "first", "expected"),
    [
        (37, 0.69, True),
        (0.9, 0.69, True),
        (0.75, 0.69, False),
        (1100, 1000, False),
        (0.002, 0.001, False),
        (0.05, 0.001, True),
        (-2, -5, True),
        (-6, -5, False),
        (37, 0, False),
    ],
)
def test_clearly_worse_on_any_scale(loss, first, expected):
    assert is_clearly_worse(loss, first) == expected


@pytest.mark.parametrize(
    ("losses", "during_the_run", "at_its_end"),
    [
        ([1.0, 1.9, 3.7], True, True),
        ([1.0], False, True),
        ([3.0, 2.0, 1.0], False, True),
        ([3.0, 1.0, 0.75], False, False),
        ([0.5, 1.0, 1.9, 3.7], False, False),
        ([], False, False),
    ],
    ids=["rises", "one round", "overshoots", "has recovered", "overfits", "unknown"],
)
def test_a_loss_runs_away_if_it_never_improves(losses, during_the_run, at_its_end):
    assert is_running_away(0.7, losses, is_at_end=False) == during_the_run
    assert is_running_away(0.7, losses, is_at_end=True) == at_its_end


def test_a_leap_must_dwarf_earlier_steps_and_the_weights():
    weights = np.ones(4)
    assert is_leap(weights, 1e4, 1.0)
    assert not any(is_leap(weights, *it) for it in ((100, 1.0), (1.0, 1e-6), (1e4, 0.0)))
