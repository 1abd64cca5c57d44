"""Whose documents belong together, and which records a step draws."""

import json

import numpy as np
import pytest

from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import load
from shoal.training.lm.records import Records
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.models.config import IGNORE_INDEX
from shoal.training.privacy.secure_random import SecureRandom

PATIENTS, VISITS = 300, 3


def source(place, option="?record=patient"):
    # One patient's visits are not beside each other.
    rows = [
        {"patient": patient, "text": f"patient {patient:03} visit {visit} " + "x" * (patient % 40)}
        for visit in range(VISITS)
        for patient in range(PATIENTS)
    ]
    path = place / "visits.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    return f"{path}{option}"


def read(source, **more):
    corpus = load(source, ByteTokenizer(), by_record=True, **more)
    return corpus, Records(corpus, SecureRandom())


def texts(rows):
    return [bytes(row[row > 0].tolist()).decode() for each in rows for row in each.input_ids]


def test_a_sequence_holds_documents_of_one_record_alone(tmp_path) -> None:
    corpus, records = read(source(tmp_path))

    assert 0.9 * PATIENTS < len(records) < PATIENTS
    found = texts(records.rows(np.arange(len(records)), 200, at_once=8))

    assert len(found) == len(records)
    names = [{word for word in text.split() if word.isdigit() and len(word) == 3} for text in found]
    assert all(len(each) == 1 for each in names)
    assert len(set.union(*names)) == len(records)
    # All visits of a patient are learned, or held out.
    assert all(text.count("visit") == VISITS for text in found)
    assert bytes(corpus.held_out).count(b"visit") == VISITS * (PATIENTS - len(records))


def test_without_a_column_each_row_is_a_record_and_each_text_file(tmp_path) -> None:
    _, records = read(source(tmp_path, ""))
    assert 0.9 * PATIENTS * VISITS < len(records) < PATIENTS * VISITS
    folder = tmp_path / "letters"
    folder.mkdir()
    for number in range(100):
        (folder / f"{number}.txt").write_text(f"letter {number}\n" * 2000)
    _, records = read(str(folder))
    assert 85 <= len(records) < 100


def test_records_are_the_same_from_the_cache(tmp_path) -> None:
    where = source(tmp_path)
    first, _ = read(where, cache=tmp_path / "cache", bound=1000)
    again, _ = read(where, cache=tmp_path / "cache", bound=1000)
    plain = load(where, ByteTokenizer(), cache=tmp_path / "cache", bound=1000)

    assert isinstance(again.train, np.memmap) and plain.owners is None
    assert np.array_equal(first.owners, again.owners)


def test_each_record_is_drawn_with_the_same_probability(tmp_path) -> None:
    _, records = read(source(tmp_path))
    rate, draws = 0.1, 2000

    taken = np.zeros((draws, len(records)), bool)
    for row in taken:
        row[SecureRandom().draw(len(records), rate)] = True

    deviation = (rate * (1 - rate) / draws) ** 0.5
    assert np.abs(taken.mean(0) - rate).max() < 5 * deviation
    # Not always as many, or one record would tell of the others.
    counts = taken.sum(1)
    assert counts.var() == pytest.approx(len(records) * rate * (1 - rate), rel=0.2)


def test_long_records_give_a_random_part_and_what_is_not_learned_is_not_asked(tmp_path) -> None:
    rows = [
        {"prompt": f"question {n}", "completion": " ".join(map(str, range(200)))}
        for n in range(100)
    ]
    path = tmp_path / "chats.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    _, records = read(str(path))

    (group,) = records.rows(np.zeros(40, int), 100, at_once=40)

    assert group.input_ids.shape == group.labels.shape == (40, 100)
    assert len({bytes(row.tolist()) for row in group.input_ids}) > 10
    asked = group.labels[group.labels != IGNORE_INDEX]
    assert set(bytes(asked.tolist())) <= {*b"0123456789 \x00"}


def test_one_record_is_refused(tmp_path) -> None:
    path = tmp_path / "one.txt"
    path.write_text("all of it is one file\n" * 5000)
    with pytest.raises(TrainingError, match="counts as one record"):
        read(str(path))


def test_a_row_without_an_owner_is_named(tmp_path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text('{"patient": "1", "text": "a"}\n{"patient": " ", "text": "b"}\n')
    with pytest.raises(
        TrainingError, match=r"rows.jsonl:2: the record column \"patient\" is empty"
    ):
        read(f"{path}?record=patient")
    with pytest.raises(TrainingError, match='no column "doctor"'):
        read(f"{path}?record=doctor")
