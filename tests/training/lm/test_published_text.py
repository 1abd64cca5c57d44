"""A language model respects published splits, and learns neither notices nor tables of numbers."""

import json

import pytest

from shoal.training.data.documents import FileDocuments
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import load
from shoal.training.lm.tokenizer import ByteTokenizer


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content, encoding="utf-8")
    return str(folder)


def rows(letter):
    return "".join(json.dumps({"text": letter * length}) + "\n" for length in range(1, 90))


def letters(tokens):
    return bytes(sorted({*tokens.tolist()} - {0})).decode()


@pytest.mark.parametrize(
    "files",
    [
        {"train.jsonl": rows("a"), "dev.jsonl": rows("b"), "test.jsonl": rows("c")},
        {"wiki.train.txt": "a" * 99, "wiki.valid.txt": "b" * 99, "wiki.test.txt": "c" * 99},
        {"train/1.md": "a" * 99, "val/1.md": "b" * 99, "test/1.md": "c" * 99},
        {"all.json": json.dumps({"train": ["a", "aa"], "validation": ["b"], "test": ["c"]})},
    ],
)
def test_published_splits_are_respected(tmp_path, files):
    corpus = load(write(tmp_path, files | {"LICENSE": "z"}), ByteTokenizer())
    assert (letters(corpus.train), letters(corpus.held_out)) == ("a", "b")
    assert "it is the test split" in str(corpus.summary.left_out)


def test_data_without_its_splits_has_a_cache_of_its_own(tmp_path):
    source = write(tmp_path / "data", {"train.jsonl": rows("a"), "test.jsonl": rows("c")})
    for option, expected in [("?split=none", "ac"), ("", "a"), ("?split=none", "ac")]:
        corpus = load(source + option, ByteTokenizer(), cache=tmp_path / "cache", bound=1)
        assert letters(corpus.train) == expected and len(corpus.held_out)
    assert len([*(tmp_path / "cache").iterdir()]) == 2


@pytest.mark.parametrize(
    "names",
    [
        ("train.py", "test.py", "README.md"),
        ("training plan.txt", "test results.txt"),
        ("notes.txt", "test.txt"),
        ("train.txt", "bus.txt"),
    ],
)
def test_other_names_are_no_splits(tmp_path, names):
    assert sorted(FileDocuments.of(write(tmp_path, {n: n for n in names}))) == sorted(names)


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.data", "63.0,1,?,.5\n"),
        ("a.dat", "1::20::7\n"),
        ("a.csv", "1,5;2;-3\n"),
        ("a.txt", "1 2.5 3\n"),
        ("a.txt", "5.1,3.5,0\n"),
    ],
)
def test_a_table_of_numbers_is_text_only_on_request(tmp_path, name, line):
    source = write(tmp_path, {name: 9 * line}) + f"/{name}"
    with pytest.raises(TrainingError, match=r"numbers and no text.*[?]format=txt"):
        list(FileDocuments.of(source))
    assert list(FileDocuments.of(f"{source}?format=txt")) == [9 * line]


def test_a_table_in_a_text_file_is_reported(tmp_path):
    prose = "Well, it rained.\nLater, it stopped.\n"
    documents = FileDocuments.of(
        write(tmp_path, {"a.txt": 9 * "ham\tsee you soon\n", "b.txt": prose})
    )
    assert len([*documents]) == 2 and [*documents.report.notes] == [f"{tmp_path}/a.txt"]


def contents(source, **rules):
    documents = FileDocuments.of(source, **rules)
    return [message["content"] for each in documents for message in each.messages]


def test_xml_with_questions_and_answers_is_a_table(tmp_path):
    pair = "<Pair><Question>Is it far away?</Question><Answer>Ten &amp; more.</Answer></Pair>"
    write(tmp_path, {"a.xml": f"<Doc><Title>Ways</Title><Pairs>{pair * 2}</Pairs></Doc>"})
    assert contents(str(tmp_path)) == ["Is it far away?", "Ten & more."] * 2
    other = "<build><source>1.8</source><target>1.8</target></build>"
    assert list(FileDocuments.of(write(tmp_path, {"a.xml": other}))) == [other]


@pytest.mark.parametrize(
    ("written", "words"),
    [
        ("You deleted this message", ""),
        ("Diese Nachricht wurde gelöscht.", ""),
        ("Missed voice call", ""),
        ("null", ""),
        ("PTT-20250301-WA0002.opus (Datei angehängt)", ""),
        ("price list.pdf (file attached)\nOur prices.", "Our prices."),
        ("<Media omitted>\nThe door.", "The door."),
        ("One,\ntwo. <Se editó este mensaje.>", "One,\ntwo."),
        ("POLL:\nLunch?\nOPTION: Yes (1 vote)", ""),
        ("This message was deleted by my cat", "This message was deleted by my cat"),
        ("Write <your name>", "Write <your name>"),
        ("See example.com (our site)", "See example.com (our site)"),
    ],
)
def test_whatsapp_notices_are_nobodys_words(tmp_path, written, words):
    messages = ("Kim: Open?", "Shop: Yes.", f"Shop: {written}", 'Kim renamed it to "Us: all"')
    chat = "".join(f"3/1/25, 9:02 AM - {each}\n" for each in messages)
    source = write(tmp_path, {"chat.txt": chat})
    assert contents(source) == ["Open?", f"Yes.\n{words}".strip()]


@pytest.mark.parametrize(
    "part",
    [
        "In Oslo. \ue200cite\ue202turn0news1\ue202turn0news2\ue201",
        "In Oslo【4:0†notes.pdf】.",
        "In Oslo. :contentReference[oaicite:0]{index=0}",
        '\ue203In \ue200entity\ue202["city","Oslo","a capital"]\ue201.\ue204',
        {"content_type": "audio_transcription", "text": "In Oslo."},
    ],
)
def test_chatgpt_answers_are_what_was_shown_or_spoken(tmp_path, part):
    mapping = {
        role: {"parent": parent, "message": {"author": {"role": role}, "content": {"parts": [it]}}}
        for role, parent, it in (("user", None, "Where?"), ("assistant", "user", part))
    }
    export = json.dumps([{"mapping": mapping, "current_node": "assistant"}])
    source = write(tmp_path, {"conversations.json": export})
    assert contents(source) == ["Where?", "In Oslo."]
