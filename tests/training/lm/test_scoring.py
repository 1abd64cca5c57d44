"""Scores that combine exactly, and evaluations that cover all data once."""

import json

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score

from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.evaluation import every_token
from shoal.training.models.config import IGNORE_INDEX
from shoal.training.scores import Score, combine, count_labels


def classified(predictions, references):
    predicted, present = (
        {*zip(each, range(len(each)), strict=True)} for each in (predictions, references)
    )
    accuracy = len(predicted & present) / len(present)
    return Score({"accuracy": accuracy}, len(present), count_labels(predicted, present))


def test_members_with_disjoint_labels_combine_to_the_score_of_the_pooled_data():
    random = np.random.default_rng(0)
    references = [*random.choice([*"ab"], 90), *random.choice([*"cd"], 10)]
    predictions = [
        each if random.random() < 0.6 else random.choice([*"abcde"]) for each in references
    ]
    parts = [classified(predictions[at], references[at]) for at in (slice(90), slice(90, None))]
    total = combine(parts)
    assert total.count == 100
    assert dict(total) == pytest.approx(dict(classified(predictions, references)))
    # The label "e" is predicted but never occurs.
    assert "e" in total.labels and "f1/e" not in total
    assert total["f1"] == pytest.approx(
        f1_score(references, predictions, labels=[*"abcd"], average="macro")
    )
    assert [*total.summary] == ["accuracy", "macro_f1"]


def test_entities_also_get_micro_f1():
    score = Score(labels=count_labels({("A", 1), ("A", 2), ("C", 9)}, {("A", 1), ("B", 3)}))
    assert score["micro_f1"] == pytest.approx(2 * 1 / (3 + 2))
    assert score["f1"] == pytest.approx((2 / 3 + 0) / 2)


def test_each_mean_is_weighted_by_the_examples_behind_it():
    total = combine(
        [Score({"loss": 1, "wer": 0}, 30, generated=10), Score({"loss": 5, "wer": 1}, 10)]
    )
    assert (dict(total), total.count, total.generated) == ({"loss": 2, "wer": 0.5}, 40, 20)
    unknown = combine([Score({"loss": 1, "auc": 1}, 30), Score({"loss": 5})])
    assert (dict(unknown), unknown.count) == ({"loss": 3}, 0)


@pytest.mark.parametrize("size", [{}, {"size/loss": 0}, {"size/loss": -1}])
def test_a_missing_or_impossible_length_leaves_the_weights_by_examples(size):
    total = combine([Score({"loss": 1, "size/loss": 3}, 10), Score({"loss": 5, **size}, 30)])
    assert dict(total) == {"loss": 4}


def test_a_score_survives_json():
    score = classified("aab", "abb")
    assert Score.from_json(json.loads(json.dumps(score.to_json()))).to_json() == score.to_json()


@pytest.mark.parametrize("length", [2, 17, 18, 100])
def test_every_token_of_a_stream_is_predicted_once(length):
    batches = every_token(np.arange(length), None, batch=3, sequence=8)
    assert torch.cat([each[:, 1:].flatten() for each in batches]).tolist() == [*range(1, length)]


@pytest.mark.parametrize("seed", range(20))
def test_every_answer_token_is_predicted_once_and_with_its_question(seed):
    random, sequence = np.random.default_rng(seed), 16
    documents = []
    for _ in range(12):
        question, answer = random.integers(1, 24), random.integers(0, 30)
        documents.append([FIRST, *[0] * question, *[TARGET] * answer])
    marks = np.concatenate(documents).astype(np.uint8)
    offsets = np.concatenate([np.arange(len(each)) for each in documents])
    predicted = []
    for batch in every_token(np.arange(len(marks)), marks, batch=3, sequence=sequence):
        is_target = batch.labels != IGNORE_INDEX
        targets = batch.labels[is_target].numpy()
        predicted += targets.tolist()
        context = batch.positions[is_target].numpy()
        assert (context >= (offsets[targets] - 1) % sequence).all()
    assert predicted == np.flatnonzero(marks == TARGET).tolist()
