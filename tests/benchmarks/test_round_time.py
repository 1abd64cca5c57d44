"""The arithmetic of the comparisons with Flower, and the work that their clients do."""

import json

import numpy as np
import pytest

from benchmarks import agreement
from benchmarks.round_time import WARM_UP, per_round
from benchmarks.rounds.work import CLASSES, FEATURES, Work, epoch, initial_weights


def test_a_round_begins_with_its_first_member_and_the_warm_up_does_not_count(tmp_path):
    first = np.array([*[(0, 0)] * WARM_UP, (10, 100), (12, 400), (14, 700)])
    late = first.copy()
    late[-1] += 5
    marks = [tmp_path / "first", tmp_path / "late"]
    np.savetxt(marks[0], first)
    np.savetxt(marks[1], late)
    assert per_round(marks, cpu=[(0, 0), (20, 30)]) == pytest.approx([2, 300, 3])


def test_the_model_has_the_stated_size_and_learns():
    weights = initial_weights(100_000)
    assert sum(each.size for each in weights.values()) == pytest.approx(100_000, rel=0.02)
    labels = np.arange(3000) % CLASSES
    inputs = 8 * np.eye(FEATURES, dtype=np.float32)[labels]
    for _ in range(3):
        epoch(weights, inputs, labels)
    logits = np.maximum(inputs @ weights["hidden"], 0) @ weights["output"]
    assert (logits.argmax(axis=1) == labels).mean() > 0.9


def test_every_weight_changes_even_without_training(tmp_path, monkeypatch):
    monkeypatch.setattr("benchmarks.rounds.work._loopback_bytes", int)
    settings = {"members": 1, "rounds": 1, "parameters": 100, "trains": False}
    (tmp_path / "work.json").write_text(json.dumps(settings))
    weights = initial_weights(100)
    Work(tmp_path, 0).train(weights)
    assert (weights["vector"] != initial_weights(100)["vector"]).all()


def test_a_large_tensor_does_not_hide_an_error_in_a_small_one():
    expected = {"small": np.array([1e-6, 2e-6]), "large": np.array([1e6])}
    found = expected | {"small": np.array([2e-6, 2e-6])}
    assert agreement.error([found], [expected]) == pytest.approx(0.5)
