"""`shoal init --partition`."""

import json
from pathlib import Path

import pytest

from shoal.cli.main import main
from shoal.node.common.errors import UserError
from shoal.node.creation.model_source import node_sources
from shoal.node.creation.partition_data import partitioned
from shoal.node.settings.node_settings import load_settings
from shoal.training.data.documents import FileDocuments
from shoal.training.data.examples import ExampleReader
from shoal.training.models.config import BUILTIN_TASK
from shoal.training.tasks.classification import ImageClassifier, TextClassifier
from shoal.training.tasks.dataset import read_examples
from shoal.training.tasks.registry import task_of
from shoal.training.tasks.token_classification import TokenClassifier
from tests.training.tasks.tiny import COLOURS, PHRASES, examples, init


def split(place, data, scheme, nodes=3):
    with partitioned(str(data), place / "mesh", nodes=nodes, scheme=scheme, seed=0) as (source, _):
        return node_sources(source, nodes)


def pairs(source, kind):
    return [(each.inputs, each.target) for each in ExampleReader(str(source), kind.columns)]


def test_init_gives_each_node_its_labels_and_says_so(tmp_path, capsys):
    examples(tmp_path / "data", "text-classification")
    assert init(tmp_path, "bert", "--nodes", 3, "--partition", "label") == 0
    printed, labels = capsys.readouterr().out, []
    for number in range(3):
        source = load_settings(tmp_path / "mesh" / f"node{number}").train.data
        (label,) = {label for _, label in pairs(source, TextClassifier)}
        assert f"node{number} has 18 examples with 1 label ({label} 18)" in printed
        labels.append(label)
    assert sorted(labels) == sorted(COLOURS)


@pytest.mark.parametrize("scheme", ["iid", "dirichlet:0.5", "label", "column:Site"])
def test_a_table_keeps_its_rows_and_its_options(tmp_path, scheme):
    rows = [
        f'"{thing}, ""é""\n{n}";{colour};{site}' for n, (site, colour, thing) in enumerate(PHRASES)
    ]
    (table := tmp_path / "rows.csv").write_text("\n".join(["note;kind;site", *rows]), "cp1252")
    source = f"{table}?text=note&label=kind&encoding=cp1252"
    parts = [pairs(each, TextClassifier) for each in split(tmp_path, source, scheme)]
    assert sorted(pair for part in parts for pair in part) == sorted(pairs(source, TextClassifier))


def with_sites(place, header, row):
    rows = [
        f"{site};" + row.format(n=n, a=f"{site} {colour} {thing}", colour=colour, thing=thing)
        for n, (site, colour, thing) in enumerate(PHRASES)
    ]
    (place / "rows.csv").write_text("\n".join([f"site;{header}", *rows]))
    return place / "rows.csv"


def read(source, name):
    task = task_of({BUILTIN_TASK: name}, Path())
    return [each[:2] for each in read_examples(task, str(source)).examples]


@pytest.mark.parametrize("scheme", ["iid", "column:site", "label", "dirichlet:1"])
@pytest.mark.parametrize(
    ("task", "header", "row", "options"),
    [
        ("text-pair-classification", "premise;hypothesis;label", "{a};no {a};{colour}", ""),
        ("text-pair-regression", "x;y;label", "{a};no {a};{n}.5", "?text=y,x"),
        ("text-regression", "text;score", "{a};{n}.5", "?label=score"),
        ("multi-label-classification", "text;labels", "{a};{colour}|{thing}", ""),
        ("multi-label-classification", "text;p;q", "{a};1;0", "?label=p,q"),
    ],
)
def test_pairs_scores_and_label_lists_are_kept(tmp_path, scheme, task, header, row, options):
    source = f"{with_sites(tmp_path, header, row)}{options}"
    if scheme in ("iid", "column:site") or task == "text-pair-classification":
        parts = [each for part in split(tmp_path, source, scheme) for each in read(part, task)]
        assert sorted(parts) == sorted(read(source, task)) and len(parts) == len(PHRASES)
    else:
        with pytest.raises(UserError, match=r"needs one label for each row.*iid or column:NAME"):
            split(tmp_path, source, scheme)


@pytest.mark.parametrize("seed", [0, 1, 3])
def test_the_whole_dataset_decides_the_task(tmp_path, capsys, seed):
    rows = [f"{n % 2},a rake {n},{('red', 'blue', 'blue', 'red|blue')[n % 4]}" for n in range(40)]
    (tmp_path / "a.csv").write_text("\n".join(["site,text,label", *rows]))
    options = ("--nodes", 2, "--partition", "column:site", "--seed", seed, "--dry-run")
    assert init(tmp_path, "bert", *options, data="a.csv") == 0
    assert "multi-label-classification" in capsys.readouterr().out


def test_folders_of_texts_keep_their_labels(tmp_path):
    for number, (_, colour, thing) in enumerate(PHRASES):
        (tmp_path / "texts" / colour).mkdir(parents=True, exist_ok=True)
        (tmp_path / "texts" / colour / f"{number}.txt").write_text(thing)
    parts = [pairs(each, TextClassifier) for each in split(tmp_path, tmp_path / "texts", "label")]
    assert sorted(label for part in parts for label in {n for _, n in part}) == sorted(COLOURS)


def test_the_rows_of_a_record_stay_together(tmp_path):
    rows = [f"note {n},{n % 2},{n % 7}" for n in range(70)]
    (table := tmp_path / "rows.csv").write_text("\n".join(["text,label,patient", *rows]))
    sources = split(tmp_path, f"{table}?record=patient", "iid")
    records = [
        {pair.record for pair in ExampleReader(each, TextClassifier.columns)} for each in sources
    ]
    assert sorted(map(len, records)) == [2, 2, 3]


@pytest.mark.parametrize("has_table", [False, True])
def test_images_are_found_from_the_new_folders(tmp_path, has_table):
    examples(data := tmp_path / "images", "image-classification")
    if has_table:
        rows = [f"{file.relative_to(data)},{file.parent.name}" for file in data.glob("*/*")]
        (data / "metadata.csv").write_text("\n".join(["file_name,label", *rows]))
    for source in split(tmp_path, data, "label"):
        found = pairs(source, ImageClassifier)
        assert len(found) == 18 and len({label for _, label in found}) == 1
        assert all(file.resolve().parent == data / label for file, label in found)


def test_conll_sentences_are_split_by_their_first_entity(tmp_path):
    sentences = [f"take O\n{thing} B-{colour}\n" for _, colour, thing in PHRASES]
    (data := tmp_path / "train.conll").write_text("\n".join(sentences))
    for source in split(tmp_path, data, "label"):
        assert len({tuple(tags) for _, tags in pairs(source, TokenClassifier)}) == 1


def test_conversations_stay_whole(tmp_path):
    turns = [
        [{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": "a"}]
        for n in range(9)
    ]
    rows = [json.dumps({"messages": each, "site": n % 3}) for n, each in enumerate(turns)]
    (data := tmp_path / "chats.jsonl").write_text("\n".join(rows))
    parts = [
        [each.messages for each in FileDocuments.of(s)]
        for s in split(tmp_path, data, "column:site")
    ]
    assert sorted(parts, key=str) == [turns[site::3] for site in range(3)]


@pytest.mark.parametrize(
    ("name", "scheme", "message"),
    [
        ("book.txt", "iid", r"append \?split=members"),
        ("chat.csv", "label", r"needs one label for each row.*\?label=NAME"),
        ("chat.csv", "column:site", 'no column "site" .its columns: "question", "answer"'),
        ("{index}.csv", "iid", "splits one dataset"),
    ],
)
def test_data_that_cannot_be_split_is_refused(tmp_path, name, scheme, message):
    table = "question,answer\n" + "Why?,Because.\n" * 9
    (tmp_path / name).write_text(table if name.endswith(".csv") else "Well, it rained.\n" * 9)
    with pytest.raises(UserError, match=message):
        split(tmp_path, tmp_path / name, scheme)
    assert not (tmp_path / "mesh").exists()


def test_a_failed_init_leaves_no_files_and_keeps_existing_ones(tmp_path, capsys):
    examples(data := tmp_path / "data", "text-classification")
    words = ["--data", str(data), "--partition", "iid", "--model", str(tmp_path / "missing")]
    assert main(["init", str(tmp_path / "mesh"), *words]) == 2
    assert not (tmp_path / "mesh").exists()
    assert main(["init", str(tmp_path), *words]) == 2
    assert "which exists" in capsys.readouterr().err and (data / "rows.csv").is_file()


def test_published_splits_stay_apart(tmp_path):
    (tmp_path / "data").mkdir()
    for name in ("train", "dev", "test"):
        rows = "".join(f"{name} {n},{colour}\n" for n in range(4) for colour in COLOURS)
        (tmp_path / "data" / f"{name}.csv").write_text(f"text,label\n{rows}")
    for source in split(tmp_path, tmp_path / "data", "label"):
        found = [(it.inputs[:-2], it.split) for it in ExampleReader(source, TextClassifier.columns)]
        assert sorted(found) == [("dev", "validation")] * 4 + [("train", "train")] * 4
