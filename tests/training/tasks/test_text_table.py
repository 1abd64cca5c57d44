"""Detecting and reading tables of sentence pairs, multi-label data and scores."""

import json
from pathlib import Path

import pytest

from shoal.recipe.recipe import Recipe
from shoal.training.errors import TrainingError
from shoal.training.models.config import BUILTIN_TASK
from shoal.training.tasks.dataset import read_examples
from shoal.training.tasks.detection import detect_task
from shoal.training.tasks.registry import task_of
from tests.training.tasks.tiny import COLOURS, PHRASES, THINGS

BERT = {"model_type": "bert", "architectures": ["BertForMaskedLM"]}
SINGLE, PAIR = "text-classification", "text-pair-classification"
MULTI, MULTI_PAIR = "multi-label-classification", "multi-label-pair-classification"
SCORE, SCORE_PAIR = "text-regression", "text-pair-regression"
ONE, TWO = "a red rake", ("a red rake", "rake is red")


def table(place, header, row, name="rows.csv"):
    """Each row has a number n, the texts a and b, a colour and a thing, and two flags."""
    lines = [
        row.format(
            n=n,
            a=" ".join(words),
            b=f"{words[2]} is {words[1]}",
            colour=words[1],
            thing=words[2],
            red=int(words[1] == "red"),
            tent=int(words[2] == "tent"),
            digit=n % 5,
        )
        for n, words in enumerate(PHRASES)
    ]
    (place / name).write_text("\n".join([header, *lines]))
    return str(place / name)


def read(source, task=None, **config):
    task = task or detect_task(BERT, source)
    recipe = Recipe(fine_tunes=True)
    data = read_examples(task_of({BUILTIN_TASK: task, **config}, Path(), recipe), source)
    first = data.examples[0]
    return task, getattr(first.inputs, "texts", first.inputs), first.target, data


@pytest.mark.parametrize(
    ("header", "row", "task", "inputs", "target"),
    [
        ("sentence1,sentence2,label", "{a},{b},{red}", PAIR, TWO, "1"),
        ("hypothesis,gold_label,premise", "{b},{colour},{a}", PAIR, TWO, "red"),
        ("id,qid1,qid2,question1,question2,is_dup", "{n},7{n},8{n},{a},{b},{red}", PAIR, TWO, "1"),
        ("Class;Title;Description", "{colour};{a};{b}", PAIR, TWO, "red"),
        ("vorher,nachher,Kategorie", "{a},{b},{colour}", PAIR, TWO, "red"),
        ("text,labels", "{a},{colour}|{thing}", MULTI, ONE, ("red", "rake")),
        ("text,label", '{a},"{colour}, {thing}"', MULTI, ONE, ("red", "rake")),
        ("text,genres", "{a},\"['{colour}', '{thing}']\"", MULTI, ONE, ("red", "rake")),
        ("text,labels", '{a},"{digit},1{red}"', MULTI, ONE, ("0", "11")),
        ("text,labels", '{a},"[{tent}, {red}, 1, 0]"', MULTI, ONE, ("1", "2")),
        ("id,comment_text,red,tent", "{n},{a},{red},{tent}", MULTI, ONE, ("red",)),
        ("TITLE,ABSTRACT,red,tent", "{a},{b},{red},{tent}", MULTI_PAIR, TWO, ("red",)),
        ("text,label", "{a},{digit}.25", SCORE, ONE, 0.25),
        ("review,Rating", "{a},{digit}", SCORE, ONE, 0),
        ("text,target", "{a},1{n}00", SCORE, ONE, 1000),
        ("text;score", "{a};1{digit},5", SCORE, ONE, 10.5),
        ("text,price", '{a},"1,{digit}00"', SCORE, ONE, 1000),
        ("text,latitude", "{a},-{n}.5", SCORE, ONE, -0.5),
        ("sentence_A\tsentence_B\trelatedness_score", "{a}\t{b}\t{digit}.2", SCORE_PAIR, TWO, 0.2),
    ],
)
def test_the_task_and_its_columns_are_detected(tmp_path, header, row, task, inputs, target):
    *found, data = read(table(tmp_path, header, row))
    assert found == [task, inputs, target]
    assert len(data.examples) == len(PHRASES)
    assert "to change this, set --task" in "".join(data.report.notes.values())


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("text,label", "{a},{n}"),
        ("text,label", "{a},{red}.0"),
        ("text,category", "{a},{digit}.1"),
        ("text,label", '{a},"{colour}, dark {colour}"'),
        ("text,label_text,label", "{a},it is {colour},{colour}"),
        ("text,label,explanation", "{a},{colour},{b}"),
        ("author,date,text,label", "user{n},{n} May 2020,{a},{colour}"),
        ("text,label,score,verified,spam", "{a},{colour},0.{n},{red},{tent}"),
    ],
)
def test_plain_classes_stay_classes(tmp_path, header, row):
    assert detect_task(BERT, table(tmp_path, header, row)) == SINGLE


@pytest.mark.parametrize(
    ("header", "row", "footer"),
    [
        ("text,score", "{a},{digit}.5", "Total,131"),
        ("id;text;score", "{n};{a};{digit},5", ";Summe:;131\n;Average;2,5\n;;"),
        (
            "```csv\ntext,labels",
            "{a},{colour}|{thing}",
            "```\n\nAsk me for more rows, if you like.",
        ),
        ("text,red,tent", "{a},{red},{tent}", "```"),
    ],
)
def test_what_follows_a_table_is_no_example(tmp_path, header, row, footer):
    source = Path(table(tmp_path, header, row))
    source.write_text(f"{source.read_text()}\n{footer}\n")
    data = read(str(source))[-1]
    assert len(data.examples) == len(PHRASES) and "skipped" in str(data.report.notes)


def test_a_total_is_an_example_within_a_table(tmp_path):
    (source := tmp_path / "a.csv").write_text("text,score\naverage,3\ngood,4\nTotal,7\n")
    assert len(read(str(source), SCORE)[-1].examples) == 2


@pytest.mark.parametrize(
    ("labels", "task"),
    [
        (["late", "lost", "late\nagain"], SINGLE),
        (["late", "lost", "very late", "very lost", "very\nlate", "very\nlost"], SINGLE),
        (["late", "lost\nwet", "late\nwet", "lost"], MULTI),
    ],
)
def test_line_breaks_separate_labels_only_if_they_do_so_repeatedly(tmp_path, labels, task):
    rows = [f'parcel {n},"{label}"' for n, label in enumerate(labels * 2)]
    (tmp_path / "a.csv").write_text("\n".join(["text,label", *rows]))
    assert detect_task(BERT, str(tmp_path / "a.csv")) == task


def test_json_lists_may_be_empty(tmp_path):
    rows = [{"text": thing, "labels": [*COLOURS[: at % 3]]} for at, thing in enumerate(THINGS)]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    task, _, target, data = read(str(tmp_path / "rows.jsonl"))
    assert (task, target, data.labels) == (MULTI, (), {"red": 4, "green": 2})


def test_options_override_the_guess(tmp_path):
    source = table(tmp_path, "x,y,z,label,red,tent", "{a},{b},{a} {b},{digit},{red},{tent}")
    assert read(f"{source}?text=y,x&label=label")[:3] == (PAIR, TWO[::-1], "0")
    assert read(f"{source}?text=y&label=label")[:3] == (SINGLE, TWO[1], "0")
    assert read(f"{source}?text=x&label=red,tent")[:3] == (MULTI, ONE, ("red",))
    *found, data = read(f"{source}?text=x", SCORE)
    assert found == [SCORE, ONE, 0]
    assert "ignoring y, z" in "".join(data.report.notes.values())


def test_a_tuned_model_decides_if_the_data_fits_two_tasks(tmp_path):
    tuned = {"model_type": "bert", "id2label": dict(enumerate(COLOURS))}
    colours = table(tmp_path, "text,label", "{a},{colour}")
    digits = table(tmp_path, "text,label", "{a},{digit}", "digits.csv")
    for problem, tasks in (
        ("multi_label_classification", [MULTI, SINGLE]),
        ("regression", [SINGLE, SCORE]),
    ):
        config = tuned | {"problem_type": problem}
        assert [detect_task(config, each) for each in (colours, digits)] == tasks


def test_a_member_reads_the_label_columns_of_the_mesh(tmp_path):
    source = table(tmp_path, "text,checked,RED", "{a},{tent},{red}")
    data = read(source, MULTI, id2label={"0": "blue", "1": "red"})[-1]
    assert (len(data.examples), data.labels.total()) == (len(PHRASES), len(PHRASES) // 3)


def test_unusable_data_is_named(tmp_path):
    source = table(tmp_path, "text,score", "{a},{digit}.5")
    with pytest.raises(TrainingError, match="needs two text columns"):
        read(source, SCORE_PAIR)
    with Path(source).open("a") as file:
        file.write("\nmy tent,n/a\nmy loom,inf")
    assert 'rows: the score "n/a" is not a number' in read(source)[-1].report.left_out[source]


@pytest.mark.parametrize("score", ["3.5", '"3,5"'])
def test_a_score_in_full_width_digits_is_read(tmp_path, score):
    source = table(tmp_path, "text,score", "{a},{digit}.5")
    with Path(source).open("a", encoding="utf-8") as file:
        file.write("\nmy tent," + "".join(c if c == '"' else chr(ord(c) + 0xFEE0) for c in score))
    assert not read(source)[-1].report.left_out
