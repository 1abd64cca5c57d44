"""?record= groups the data of every source as it says, or is refused with a reason."""

import json
import re
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from shoal.node.creation.data_preview import preview
from shoal.node.creation.model_source import node_sources
from shoal.node.creation.partition_data import partitioned
from shoal.training.data.examples import ExampleReader
from shoal.training.data.records import record_id
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import load
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.models.config import BUILTIN_TASK
from shoal.training.tasks.dataset import describe, read_examples
from shoal.training.tasks.detection import detect_task
from shoal.training.tasks.registry import task_of
from shoal.training.tasks.seq2seq import TextToText
from tests.training.tasks.tiny import examples, init

BERT = {"model_type": "bert", "architectures": ["BertForMaskedLM"]}
UNIT = "the unit of privacy is "
VISITS = [(patient, visit) for patient in range(20) for visit in range(4)]


def write(root, name, text="The cough has improved."):
    (path := root / name).parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".png":
        Image.new("RGB", (4, 4)).save(path)
    else:
        path.write_text(text)
    return path


def folders(root, pattern="P{p}/{v}.txt", visits=VISITS):
    for p, v in visits:
        write(root, pattern.format(p=p, v=v, label="ab"[v % 2]), f"Visit {v} of <{p}> went well.")
    return root


def table(root, header="patient,text,label", row="P{p},Visit {v} of <{p}> went well.,{label}"):
    rows = [row.format(p=p, v=v, label="ab"[v % 2]) for p, v in VISITS]
    return write(root, "rows.csv", "\n".join([header, *rows]))


def corpus(source, **options):
    return load(str(source), ByteTokenizer(), **options)


def dataset(source, task="text-classification"):
    return read_examples(task_of({BUILTIN_TASK: task}, Path()), str(source))


def patients(tokens):
    return {*re.findall(rb"<(\d+)>", bytes(tokens))}


def test_spellings_of_an_id_are_one_record():
    for same in (["P7", "P7 ", "\xa0p7", "\uff307", "P\u200b7"], [7, 7.0, "7", "7.0", "007"]):
        assert len({*map(record_id, same)}) == 1
    assert record_id("Ren\xe9") == record_id("Rene\u0301")
    assert len({*map(record_id, [0, 7, 70, 7.5, "P7", 2**60, 2**60 + 1])} - {""}) == 7
    missing = [None, " ", float("nan"), "NULL", "#N/A", "#DIV/0!", "1.2E+11", ["a", "b"]]
    assert {*map(record_id, missing)} == {""}


@pytest.mark.parametrize("by_record", [False, True])
@pytest.mark.parametrize(
    ("pattern", "option", "level"),
    [
        ("P{p}/{v}.txt", "patient", 1),
        ("P{p}/{v}/note.md", "patient", 1),
        ("{v}/P{p}/note.txt", "folder:2", 2),
    ],
)
def test_a_folder_is_a_record_and_is_not_divided(tmp_path, pattern, option, level, by_record):
    found = corpus(f"{folders(tmp_path, pattern)}?record={option}", by_record=by_record)
    assert found.summary.unit_lines(is_private=by_record) == (
        f"{UNIT}one folder at level {level}: 20 records with 80 documents",
    )
    assert len(patients(found.train)) + len(patients(found.held_out)) == 20


def test_tables_and_documents_share_their_records(tmp_path):
    table(folders(tmp_path), "Patient,text", "p{p} ,Row {v} of <{p}>")
    pq.write_table(pa.table({"patient": ["P7"], "text": ["<7>"]}), tmp_path / "more.parquet")
    found = corpus(f"{tmp_path}?record=patient")
    assert (found.summary.records, found.summary.documents, found.summary.notes) == (20, 161, {})
    assert patients(found.train).isdisjoint(patients(found.held_out))


def test_chats_and_tables_without_ids_belong_to_their_folder(tmp_path):
    for patient in range(5):
        messages = [{"type": "message", "ts": "1", "user": n, "text": "Hi"} for n in "ab"]
        write(tmp_path, f"P{patient}/chat.json", json.dumps(messages))
        write(tmp_path, f"P{patient}/rows.csv", "text\nfirst\nsecond")
    assert corpus(f"{tmp_path}?record=folder:1").summary.records == 5
    with pytest.raises(TrainingError, match=r"chat\.json.*several people.*folder:1"):
        corpus(f"{tmp_path}?record=user")


def test_ids_that_are_nested_or_beside_a_translation(tmp_path):
    rows = [
        {"meta": {"patient": p}, "translation": {"en": f"Visit {v}", "de": f"Besuch {v}"}}
        for p, v in VISITS
    ]
    path = write(tmp_path, "a.jsonl", "\n".join(map(json.dumps, rows)))
    source = f"{path}?record=meta.patient"
    found = [*ExampleReader(source, TextToText.columns, has_task=True)]
    assert found[0][:2] == ("Visit 0", "Besuch 0") and len({n.record for n in found}) == 20


def test_the_id_is_no_input(tmp_path):
    path = table(tmp_path, "user,content,answer", "SECRET{p},Visit {v} of <{p}>,fine")
    assert b"SECRET" in bytes(corpus(path).train)
    assert b"SECRET" not in bytes(corpus(f"{path}?record=user").train)
    source = f"{table(tmp_path, 'document,note,label')}?record=document"
    assert all(each.inputs.startswith("Visit") for each in dataset(source).examples)
    with pytest.raises(TrainingError, match="identifies the records"):
        dataset(f"{source}&text=document")


@pytest.mark.parametrize("read", [corpus, dataset])
@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"a.csv": "1,x,a\n ,y,b"}, r'a\.csv:3: the record column "patient" is empty'),
        ({"a.csv": "7,x,a\n7.0,y,b"}, "counts as one record"),
        ({"train.csv": "1,x,a\n2,y,b", "dev.csv": "2,z,b"}, r'"2" is in both.*split=none'),
    ],
)
def test_rows_that_are_refused(tmp_path, read, files, message):
    for name, rows in files.items():
        write(tmp_path, name, f"patient,text,label\n{rows}")
    with pytest.raises(TrainingError, match=message):
        read(f"{tmp_path}?record=patient")


def test_sources_that_are_refused(tmp_path):
    stray = write(folders(tmp_path / "notes"), "stray.txt")
    for source in (stray, stray.parent):
        with pytest.raises(TrainingError, match=r"stray\.txt is not in the folder of a record"):
            corpus(f"{source}?record=patient")
    with pytest.raises(TrainingError, match="built-in text has no records"):
        corpus("builtin:0/2?record=patient")
    conll = write(tmp_path, "a.conll", "Ann B-PER\ncoughs O\n\nBob B-PER\nsleeps O\n")
    with pytest.raises(TrainingError, match=r'no column "patient".*folder:1'):
        dataset(f"{conll}?record=patient", "token-classification")


def test_the_folder_of_a_published_split_is_not_a_record(tmp_path):
    folders(tmp_path, "train/P{p}/{v}.txt", VISITS[8:])
    folders(tmp_path, "validation/P{p}/{v}.txt", VISITS[:8])
    found = corpus(f"{tmp_path}?record=patient")
    assert (found.summary.records, patients(found.held_out)) == (20, {b"0", b"1"})


@pytest.mark.parametrize(("suffix", "task"), [("txt", "text"), ("png", "image")])
@pytest.mark.parametrize(("layout", "level"), [("P{p}/{label}", 1), ("{label}/P{p}", 2)])
def test_labelled_folders_need_a_level(tmp_path, suffix, task, layout, level):
    root, task = folders(tmp_path / "data", f"{layout}/{{v}}.{suffix}"), f"{task}-classification"
    source = f"{root}?record=folder:{level}"
    found = dataset(source, task)
    assert found.labels == {"a": 40, "b": 40}
    assert describe([found])[-1].endswith(f"level {level}: 20 records with 80 examples")
    assert {n.record for n in found.train}.isdisjoint(n.record for n in found.held_out)
    assert suffix == "png" or detect_task(BERT, source) == task
    with pytest.raises(TrainingError, match="folder:2 for LABEL/PERSON/file"):
        dataset(f"{root}?record=patient", task)
    with partitioned(source, tmp_path / "mesh", nodes=4, scheme="iid", seed=0) as (parts, _):
        shares = [dataset(each, task) for each in node_sources(parts, 4)]
    assert [len({n.record for n in each.examples}) for each in shares] == [5] * 4
    assert [each.labels for each in shares] == [{"a": 10, "b": 10}] * 4


def test_a_folder_is_not_both_a_record_and_a_label(tmp_path):
    with pytest.raises(TrainingError, match="both its record and its label"):
        dataset(f"{folders(tmp_path)}?record=folder:1")
    assert detect_task(BERT, f"{tmp_path}?record=patient") is None


@pytest.mark.parametrize("option", ["patient", "folder:1"])
def test_a_table_that_names_images(tmp_path, option):
    table(folders(tmp_path, "P{p}/{v}.png"), "patient,image,label", "{p},P{p}/{v}.png,{label}")
    found = dataset(f"{tmp_path}?record={option}", "image-classification")
    assert ": 20 records with 80 " in describe([found])[-1]


def test_a_small_table_holds_out_a_whole_record(tmp_path):
    for first in range(10):
        rows = [f"{first + n % 2}{' ' * n},text {n},{n % 2}" for n in range(6)]
        path = write(tmp_path, "a.csv", "\n".join(["patient,text,label", *rows]))
        found = dataset(f"{path}?record=patient")
        assert len(found.held_out) == 3 and len({n.record for n in found.held_out}) == 1


def test_the_cache_keeps_the_unit(tmp_path):
    source, cache = folders(tmp_path / "notes"), tmp_path / "cache"
    for _ in range(2):
        found = corpus(source, by_record=True, cache=cache, bound=100)
        assert found.summary.unit_lines(is_private=True) == (
            f"{UNIT}one file: 80 records; if a person has several, group them with ?record=",
        )
        assert corpus(f"{source}?record=p", cache=cache, bound=100).summary.records == 20


def test_the_commands_state_the_unit(tmp_path, capsys):
    line = f'{UNIT}one value of the column "patient": 20 records with 80 rows'
    source = f"{table(tmp_path, 'patient,text', 'P{p},Visit {v} of <{p}>')}?record=patient"
    assert f"records:   {line}" in preview(source, None, sequence=None, examples=1).lines
    examples(tmp_path / "data", "text-classification")
    table(tmp_path / "data")
    assert init(tmp_path, "bert", data="data?record=patient") == 0
    assert line in " ".join(capsys.readouterr().out.split())
