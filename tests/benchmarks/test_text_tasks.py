"""The public benchmark's metrics and data for sentence pairs and regression."""

from statistics import fmean, pstdev
from types import SimpleNamespace

import pytest
import torch

from benchmarks.federated import datasets
from benchmarks.federated.datasets import Example
from benchmarks.federated.learner import collate
from benchmarks.federated.text_tasks import (
    PairClassifier,
    Regression,
)
from tests.training.tasks.tiny import pretrained


def predicting(logits):
    return lambda **_: SimpleNamespace(logits=torch.tensor(logits))


def metric(learner, model, targets):
    batch = collate(learner.encode([Example("red tent", each, "") for each in targets]))
    return learner.value(learner.judge(model, batch).numpy())


def test_regression_is_scored_by_its_rmse(tmp_path):
    learner = Regression(str(pretrained(tmp_path, "bert")), 1, 1, ["score"])
    assert metric(learner, predicting([[1.0], [7.0]]), [0, 0]) == pytest.approx(5)


def test_ratings_are_standardised_by_the_training_movies(tmp_path):
    (tmp_path / "movies.dat").write_text("".join(f"{n}::Film {n}::Drama|War\n" for n in range(60)))
    counts = {n: 3 if n < 40 else 2 for n in range(60)}
    ratings = (f"{user}::{n}::{n % 11}::0\n" for n in counts for user in range(counts[n]))
    (tmp_path / "ratings.dat").write_text("".join(ratings))
    data = datasets.movie_ratings(tmp_path, size=25)
    assert [*map(len, data)] == [23, 2, 5, 10]
    assert len({each.input for part in data for each in part}) == 40
    scores = [each.target for each in data.train]
    assert (fmean(scores), pstdev(scores)) == pytest.approx((0, 1), abs=1e-9)


def test_pairs_are_labelled_by_intent_and_validation_pairs_have_other_queries(tmp_path):
    for name in ("train", "test"):
        rows = "".join(f"{name} {n} {n % 3},{n % 3}\n" for n in range(100))
        (tmp_path / f"{name}.csv").write_text(f"text,category\n{rows}")
    data = datasets.banking77_pairs(tmp_path, size=40, spare=20)
    assert [*map(len, data)] == [36, 4, 20, 100]
    for (first, second), label, _ in (each for part in data for each in part):
        assert first != second and (first[-1] == second[-1]) == (label == "same")
    owned, spare = (
        {text for each in part for text in each.input} for part in (data.owned, data.spare)
    )
    assert owned.isdisjoint(spare)


def test_a_pair_is_encoded_as_the_tokenizer_joins_it(tmp_path):
    learner = PairClassifier(str(pretrained(tmp_path, "bert")), 1, 1, ["different", "same"])
    [pair] = learner.encode([Example(["red tent", "a loom"], "same", "")])
    expected = {**learner.processor("red tent", "a loom"), "labels": 1}
    assert {name: each.tolist() for name, each in pair.items()} == expected
