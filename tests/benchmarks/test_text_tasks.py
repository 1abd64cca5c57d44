"""The public benchmark's metrics and data for the further text tasks and for speech."""

import gzip
from statistics import fmean, pstdev
from types import SimpleNamespace

import pytest
import torch

from benchmarks.federated import datasets
from benchmarks.federated.datasets import Example
from benchmarks.federated.learner import collate
from benchmarks.federated.speech import word_errors
from benchmarks.federated.text_tasks import (
    MultiLabel,
    PairClassifier,
    Regression,
    Retrieval,
    Summarisation,
)
from tests.training.tasks.tiny import pretrained


def predicting(logits):
    return lambda **_: SimpleNamespace(logits=torch.tensor(logits))


def metric(learner, model, targets):
    batch = collate(learner.encode([Example("red tent", each, "") for each in targets]))
    return learner.value(learner.judge(model, batch).numpy())


def test_multi_label_f1_is_micro_averaged(tmp_path):
    learner = MultiLabel(str(pretrained(tmp_path, "bert")), 1, 1, ["a", "b", "c"])
    model = predicting([[1.0, -1.0, -1.0], [1.0, -1.0, 1.0]])
    assert metric(learner, model, [["a", "b"], ["c"]]) == pytest.approx(2 * 2 / (3 + 3))


def test_regression_is_scored_by_its_rmse(tmp_path):
    learner = Regression(str(pretrained(tmp_path, "bert")), 1, 1, ["score"])
    assert metric(learner, predicting([[1.0], [7.0]]), [0, 0]) == pytest.approx(5)


def test_retrieval_searches_all_passages_and_accepts_copies(tmp_path):
    learner = Retrieval(str(pretrained(tmp_path, "bert")), 1, 1)
    # A text is nearest to itself, so only the last question finds a wrong passage.
    pairs = [("red tent", "red tent")] * 40 + [("a loom", "a loom"), ("a loom", "my rake")]
    scored = learner.score(learner.build(), learner.encode([Example(*p, "") for p in pairs]))
    assert scored[:, 0].tolist() == [1] * 41 + [0]


def test_the_loss_of_summaries_is_per_token_and_ignores_padding(tmp_path):
    learner = Summarisation(str(pretrained(tmp_path, "t5")), 1, 1)
    model = learner.build()
    encoded = learner.encode([Example("my red " * n, "tent " * n, "") for n in (1, 4)])
    value = learner.value(learner.score(model, encoded))
    assert value == pytest.approx(learner.loss(model, collate(encoded)).item(), rel=1e-5)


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


def test_the_answer_to_a_multiple_choice_question_is_the_letter_of_its_intent(tmp_path):
    for name in ("train", "test"):
        rows = "".join(f"{name} {n} {n % 7},topic_{n % 7}\n" for n in range(100))
        (tmp_path / f"{name}.csv").write_text(f"text,category\n{rows}")
    data = datasets.banking77_choices(tmp_path, size=40, spare=20, test=30)
    assert [*map(len, data)] == [36, 4, 20, 30]
    assert {each.target for each in data.train} == {*"ABCD"}
    for messages, letter, _ in (each for part in data for each in part):
        query, *options = messages[-1]["content"].splitlines()
        assert f"{letter}. topic {query[-1]}" in options
        assert len({each[-1] for each in options}) == 4


def test_each_group_has_one_multiple_choice_task_and_test_pages_are_unseen(tmp_path):
    (tmp_path / "site").mkdir()
    for n in range(40):
        pair = f'<Question qtype="topic {n}">{n}</Question><Answer>{n}</Answer>'
        page = f"<Document><Focus>disease {n}</Focus><QAPair>{pair}</QAPair></Document>"
        (tmp_path / f"site/{n}.xml").write_text(page)
    data = datasets.medquad_choices(tmp_path, size=40, spare=8, test=12)
    assert [*map(len, data)] == [36, 4, 8, 12]
    assert len({each.group for each in data.train}) == 4
    for messages, letter, group in (each for part in data for each in part):
        page, *options = messages[-1]["content"].splitlines()
        assert f"{letter}. {group.split()[0]} {page}" in options
    seen, unseen = ({it.input[-1]["content"][:2] for it in p} for p in (data.owned, data.test))
    assert seen.isdisjoint(unseen)


def test_a_pair_is_encoded_as_the_tokenizer_joins_it(tmp_path):
    learner = PairClassifier(str(pretrained(tmp_path, "bert")), 1, 1, ["different", "same"])
    [pair] = learner.encode([Example(["red tent", "a loom"], "same", "")])
    expected = {**learner.processor("red tent", "a loom"), "labels": 1}
    assert {name: each.tolist() for name, each in pair.items()} == expected


def test_word_errors_ignore_case_and_punctuation():
    assert word_errors("Le numéro, vite.", " le Numéro") == (1, 3)
    assert word_errors("deux mots", "") == (2, 2)


def test_telephone_prompts_are_distinct_recorded_sentences(tmp_path):
    texts = {"vm-a": "un mot", "vm-b": "Un mot", "conf-a": "deux mots", "beep": "(un bip)"}
    (sounds := tmp_path / "asterisk/sounds/fr").mkdir(parents=True)
    for name in texts:
        (sounds / f"{name}.wav").touch()
    lines = [f"{name}: {text}\n" for name, text in {**texts, "absent": "pas ici"}.items()]
    (tmp_path / "list.txt.gz").write_bytes(gzip.compress("".join(lines).encode()))
    data = datasets.telephone_prompts(tmp_path, spare=0, test=1)
    assert sorted(each.group for part in data for each in part) == ["conf", "vm"]
