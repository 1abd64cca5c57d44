"""Retrieval datasets yield their queries with the relevant passages."""

import csv
import json

import pytest

from shoal.training.tasks.dataset import describe
from shoal.training.tasks.detection import detect_task
from tests.training.tasks.test_builtin_tasks import EMBED
from tests.training.tasks.test_published_data import ENCODER, pairs, read, remarks, write

PAIRS = [(f"Where is parcel {n}?", f"[1] Parcel {n} is in the van, by the door.") for n in range(9)]
OTHER = "It's on its way."


@pytest.fixture(params=["csv", "jsonl"])
def table(request, tmp_path):
    def written(names, rows):
        path = tmp_path / f"data.{request.param}"
        if request.param == "jsonl":
            lines = (json.dumps(dict(zip(names, row, strict=True))) for row in rows)
            return str(write(path, "\n".join(lines)))
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([names, *rows])
        return str(path)

    return written


def test_each_listed_passage_is_an_example(table):
    path = table(("query", "pos", "neg"), [(q, [p, OTHER], ["No idea."]) for q, p in PAIRS])
    assert detect_task(ENCODER, path) == EMBED
    data = read(EMBED, path)
    assert pairs(data.examples) == [(q, each) for q, p in PAIRS for each in (p, OTHER)]
    assert {each.negatives for each in data.examples} == {("No idea.",)}
    assert describe([data]) == ("18 examples (18 with hard negatives)", "nothing skipped")


@pytest.mark.parametrize("name", ["negative", "Negative_2", "hardNegatives", "neg2"])
def test_triplets_have_negatives(table, name):
    rows = [(*each, "No idea.", f" {OTHER}\r\n") for each in PAIRS]
    data = read(EMBED, table(("anchor", "positive", "negative_1", name), rows))
    assert pairs(data.examples) == PAIRS
    assert {each.negatives for each in data.examples} == {("No idea.", OTHER)}


@pytest.mark.parametrize("cell", [None, " ", [], [""], [{"id": 1}], PAIRS[0][1]])
def test_an_example_without_a_usable_negative_is_a_pair(table, cell):
    rows = [(*PAIRS[0], cell), (*PAIRS[1], [OTHER])]
    data = read(EMBED, table(("query", "positive", "negative"), rows))
    assert [each.negatives for each in data.examples] == [(), (OTHER,)]


@pytest.mark.parametrize("cell", [17, "0.25", [3, 4], ["3", "4"]])
def test_ids_and_scores_are_not_negatives(table, cell):
    data = read(EMBED, table(("query", "positive", "neg"), [(*each, cell) for each in PAIRS]))
    assert not any(each.negatives for each in data.examples)
    assert 'unused columns: "neg"' in remarks(data)


def test_negatives_of_the_validation_split_stay_out_of_training(tmp_path):
    for split in ("train", "validation"):
        write(tmp_path / f"{split}.csv", f"query,positive,negative\nWhere?,In the van.,{split}\n")
    assert [each.negatives for each in read(EMBED, str(tmp_path)).train] == [("train",)]


def test_a_note_on_the_files_of_several_members_is_shown_once(table):
    path = table(("query", "positive", "topic"), [(*each, "post") for each in PAIRS])
    assert describe(3 * [read(EMBED, path)])[2:] == (f'{path} and 2 more: unused columns: "topic"',)


def test_the_context_of_a_question_is_its_passage(table):
    path = table(("question", "context", "answer"), [(*each, "the van") for each in PAIRS])
    assert pairs(read(EMBED, path).examples) == PAIRS
    assert {each.target for each in read(EMBED, f"{path}?label=answer").examples} == {"the van"}


@pytest.mark.parametrize(
    ("name", "yes", "no"),
    [
        ("label", 1, 0),
        ("Score", "1,00", "0.0E+00"),
        ("is_relevant", True, False),
        ("relevance", 3, -1),
    ],
)
def test_irrelevant_passages_are_negatives(table, name, yes, no):
    rows = [row for q, p in PAIRS for row in ((q, p, yes), (q, OTHER, no))]
    rows[0] = (*PAIRS[0], "n/a")
    data = read(EMBED, table(("query", "passage", name), rows))
    assert pairs(data.examples) == PAIRS
    assert f'"{name}": rows that it marks as irrelevant' in describe([data])[1]
    assert {each.negatives for each in data.examples} == {(OTHER,)}
    assert not data.report.notes


def test_numbered_topics_are_not_relevance_labels(table):
    path = table(("query", "passage", "label"), [(*each, n % 3) for n, each in enumerate(PAIRS)])
    assert pairs(read(EMBED, path).examples) == PAIRS
