"""The arithmetic of the comparisons with Flower, and the work that their clients do."""

import json
import math

import numpy as np
import pytest

from benchmarks import agreement
from benchmarks.round_time import TOLERANCE, WARM_UP, disk_bytes, model_error, per_round, summarize
from benchmarks.rounds.work import (
    CLASSES,
    FEATURES,
    Work,
    epoch,
    expected_model,
    flat,
    gpt2_shapes,
    initial_weights,
    outer_step,
)
from shoal.aggregation.strategies.diloco import DiLoCo


def test_a_round_begins_with_its_first_member_and_the_warm_up_does_not_count(tmp_path):
    first = np.array([*[(0, 0, 0)] * WARM_UP, (10, 1e6, 0), (12, 4e6, 1e6), (14, 7e6, 2e6)])
    late = first.copy()
    late[-1] += (5, 2e6, 9e6)
    marks = [tmp_path / "first", tmp_path / "late"]
    np.savetxt(marks[0], first)
    np.savetxt(marks[1], late)
    expected = {"seconds": 2, "cpu_seconds": 3, "sent_mb": 3 + 4 + 1, "busiest_mb": 4}
    assert per_round(marks, cpu=[(0, 0), (20, 30)]) == pytest.approx(expected)


def test_a_line_has_the_median_time_the_highest_peak_and_the_ratio_to_flower():
    seconds = {"shoal": (1, 9, 2), "flower": (4, 5, 3)}
    runs = {name: [{"seconds": s, "peak_mib": s} for s in own] for name, own in seconds.items()}
    ours, theirs = summarize(runs)
    assert (ours["seconds"], ours["peak_mib"], ours["over_flower"]) == (2, 9, 0.5)
    assert theirs["over_flower"] == 1


def test_a_hard_link_takes_no_more_disk(tmp_path):
    (tmp_path / "file").write_bytes(np.random.default_rng(0).bytes(100_000))
    (tmp_path / "link").hardlink_to(tmp_path / "file")
    assert disk_bytes(tmp_path) == pytest.approx(100_000, rel=0.4)


def test_the_model_has_the_stated_size_and_learns():
    weights = initial_weights(100_000)
    assert sum(each.size for each in weights.values()) == pytest.approx(100_000, rel=0.02)
    labels = np.arange(3000) % CLASSES
    inputs = 8 * np.eye(FEATURES, dtype=np.float32)[labels]
    for _ in range(3):
        epoch(weights, inputs, labels)
    logits = np.maximum(inputs @ weights["hidden"], 0) @ weights["output"]
    assert (logits.argmax(axis=1) == labels).mean() > 0.9


def test_the_language_model_has_the_tensors_of_gpt2():
    shapes = gpt2_shapes(124_000_000).values()
    assert (len(shapes), sum(map(math.prod, shapes))) == (148, 124_439_808)


def test_the_outer_step_is_that_of_diloco():
    model, velocity, state, expected = {"w": np.zeros(1)}, {}, {"velocity": np.zeros(1)}, 0
    for round, update in enumerate(np.array([[1.0], [-3.0], [2.0]])):
        model = outer_step(model, {"w": model["w"] + update}, velocity, "diloco")
        expected += DiLoCo().step(update, state, round)
    assert model["w"] == pytest.approx(expected)


def prepared(directory, members, rounds):
    table = directory / "dev"
    table.write_text("  eth0: " + "7 " * 16)
    settings = {"members": members, "rounds": rounds, "parameters": 100, "trains": False}
    settings |= {"model": "mlp", "strategy": "fedavg"}
    settings["tables"] = [str(table)] * (members + 1)
    (directory / "work.json").write_text(json.dumps(settings))
    return [Work(directory, index) for index in range(members)]


def test_every_weight_changes_even_without_training(tmp_path):
    weights = initial_weights(100)
    prepared(tmp_path, members=1, rounds=1)[0].train(weights)
    assert (weights["vector"] != initial_weights(100)["vector"]).all()


@pytest.mark.parametrize("left_out", [0, 1])
def test_the_check_notices_one_missing_update_among_31_members(tmp_path, left_out):
    members, model = prepared(tmp_path, members=31, rounds=13), initial_weights(100)["vector"]
    for round in range(13):
        sent = [model.copy() for _ in members]
        for member, own in zip(members, sent, strict=True):
            member.train({"vector": own})
        model = np.mean(sent[left_out if round == 5 else 0 :], axis=0)
    finals = [tmp_path / f"final{index}" for index in range(31)]
    error = model_error(finals, flat(initial_weights(100)), expected_model(tmp_path))
    assert (error > TOLERANCE["none"]) == bool(left_out)


def test_a_large_tensor_does_not_hide_an_error_in_a_small_one():
    expected = {"small": np.array([1e-6, 2e-6]), "large": np.array([1e6])}
    found = expected | {"small": np.array([2e-6, 2e-6])}
    assert agreement.error([found], [expected]) == pytest.approx(0.5)
