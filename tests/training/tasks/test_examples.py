"""Labelled data as people have it gives the same examples, or a line that says why not."""

import io
from pathlib import Path

import datasets
import numpy as np
import openpyxl
import pytest
from PIL import Image
from sklearn.metrics import f1_score

from shoal.training.data.media import cut_at_pauses, decode_image, sound
from shoal.training.errors import TrainingError
from shoal.training.tasks.classification import ImageClassifier, TextClassifier
from shoal.training.tasks.dataset import describe, read_examples
from shoal.training.tasks.detection import detect_task
from shoal.training.tasks.embedding import Embedder
from shoal.training.tasks.token_classification import TokenClassifier
from tests.training.tasks.tiny import tone

BERT = {"model_type": "bert", "architectures": ["BertForMaskedLM"]}
MAILS = [("Grüße aus Köln", "mail"), ("Pay the bill", "7")]


def read(kind, source, **config):
    return [each[:2] for each in read_examples(kind(config, Path()), str(source)).examples]


@pytest.mark.parametrize(
    ("name", "encoding", "text"),
    [
        ("a.csv", "utf-8-sig", "text,label\r\nGrüße aus Köln,mail\r\nPay the bill,7\r\n,\r\n"),
        (
            "a.csv?encoding=cp1252",
            "cp1252",
            "Export;;\nNr;Kategorie;Betreff\n1;mail ;Grüße aus Köln\n2;7;Pay the bill",
        ),
        ("a.txt", "utf-16", "Text\tLabels\nGrüße aus Köln\tmail\nPay the bill\t7\n"),
        ("a.csv?text=b&label=c", "utf-8", "label,b,c\nx,Grüße aus Köln,mail\ny,Pay the bill,7"),
        (
            "a.jsonl",
            "utf-8",
            '{"text":"Grüße aus Köln","label":"mail"}\n{"text":"Pay the bill","label":7.0}',
        ),
    ],
)
def test_tables(tmp_path, name, encoding, text):
    (tmp_path / name.partition("?")[0]).write_bytes(text.encode(encoding))
    assert detect_task(BERT, str(tmp_path / name)) == TextClassifier.name
    assert read(TextClassifier, tmp_path / name) == MAILS


def test_what_excel_and_datasets_write(tmp_path):
    book = openpyxl.Workbook()
    for row in [("Text", "Category"), *MAILS]:
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    rows = datasets.Dataset.from_list([{"text": text, "label": label} for text, label in MAILS])
    rows = rows.class_encode_column("label")
    rows.to_parquet(tmp_path / "a.parquet")
    rows.save_to_disk(tmp_path / "saved")
    for name in ("a.xlsx", "a.parquet", "saved"):
        assert read(TextClassifier, tmp_path / name) == MAILS


@pytest.mark.parametrize(
    ("name", "header", "row"),
    [
        ("a.conll", "-DOCSTART- O\n\n", "Ann NNP B-WHO\nBerg NNP I-WHO\ncame VBD O\n\n"),
        ("a.csv", "words;tags\n", "Ann Berg came;B-WHO L-WHO O\n"),
        ("a.csv", "tokens;ner_tags\n", "['Ann', 'Berg', 'came'];['I-WHO', 'I-WHO', 'O']\n"),
        ("a.jsonl", "", '{"text": "Ann Berg came", "label": [[0, 8, "WHO"]]}\n'),
        ("a.jsonl", "", '{"text":"Ann Berg came","spans":[{"start":0,"end":8,"label":"WHO"}]}\n'),
    ],
)
def test_tags_and_spans(tmp_path, name, header, row):
    (tmp_path / name).write_text(header + 2 * row)
    assert detect_task(BERT, str(tmp_path / name)) == TokenClassifier.name
    assert read(TokenClassifier, tmp_path / name) == 2 * [("Ann Berg came", [("WHO", 0, 8)])]


@pytest.mark.parametrize(
    ("header", "options", "kind"),
    [
        ("text,tags", "", None),
        ("question,answer", "", None),
        ("text,label", "?text=text", None),
        ("query,positive", "", Embedder),
    ],
)
def test_text_stays_text(tmp_path, header, options, kind):
    (tmp_path / "a.csv").write_text(f"{header}\nsome words,other words\n")
    assert detect_task(BERT, f"{tmp_path}/a.csv{options}") == (kind and kind.name)


def test_what_cannot_be_learned_is_counted_or_refused(tmp_path):
    (path := tmp_path / "a.csv").write_text("text,label\none,a\ntwo,b\nthree,c\nfour,\n")
    found = read_examples(TextClassifier({"id2label": {"0": "a", "1": "b"}}, Path()), str(path))
    assert describe([found]) == (
        "2 examples; 2 labels: a 1, b 1",
        "2 of 4 examples cannot be used; the mesh lacks the labels c (1)",
        f'skipped in {path}: 2 rows: the mesh has no label "c" (row 4)',
    )
    path.write_text("x,y,z\none,two,three\n")
    with pytest.raises(TrainingError, match=r'too few usable examples.*using "z" as the input'):
        read(TextClassifier, path)


def test_pictures_by_a_table_beside_them(tmp_path):
    for name in "ab":
        Image.new("L", (4, 4)).save(tmp_path / f"{name}.jpg")
    (tmp_path / "metadata.csv").write_text("file_name,label\na.jpg,x\nb.jpg,y\ngone.jpg,x\n")
    assert read(ImageClassifier, tmp_path) == [(tmp_path / "a.jpg", "x"), (tmp_path / "b.jpg", "y")]


def test_a_picture_is_what_a_person_sees():
    def seen(image, **how):
        image.save(file := io.BytesIO(), "PNG", **how)
        return decode_image(file.getvalue())

    (turned := Image.Exif())[0x0112] = 6
    assert seen(Image.new("RGB", (4, 2)), exif=turned).size == (2, 4)
    assert seen(Image.new("RGBA", (1, 1))).getpixel((0, 0)) == (255, 255, 255)
    assert seen(Image.fromarray(np.array([[1000, 4000]], np.uint16))).getpixel((0, 0))[0] == 63


def test_sound_is_resampled_bounded_and_names_no_other_file(tmp_path, monkeypatch):
    samples = sound(tone(440, 1.0, 44_100), 16_000, 30)
    assert len(samples) == 16_000 and np.abs(np.fft.rfft(samples)).argmax() == 440
    with pytest.raises(ValueError, match="longer than 1 seconds"):
        sound(tone(440, 2.0), 16_000, 1)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.wav").write_bytes(tone(440))
    with pytest.raises(ValueError, match="the audio is damaged"):
        sound(b"ffconcat version 1.0\nfile a.wav\n", 16_000, 30)


def test_a_long_recording_is_cut_between_words():
    samples = np.ones(2200, np.float32)
    samples[700:710] = samples[1605:1615] = 0
    assert [len(part) for part in cut_at_pauses(samples, 1000)] == [705, 905, 590]


def test_f1_is_that_of_scikit_learn():
    said, right = np.random.default_rng(0).integers(3, size=(2, 50)).tolist()
    found = TextClassifier({"id2label": dict(enumerate("abc"))}, Path()).metrics(said, right)
    assert [found[f"f1/{each}"] for each in "abc"] == pytest.approx(
        f1_score(right, said, average=None)
    )
    assert found["f1"] == pytest.approx(f1_score(right, said, average="macro"))
