"""Files as people and programs save them: each gives the clean documents, or says why not."""

import bz2
import csv
import gzip
import io
import json
import lzma
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard

from shoal.training.data.columns import SELECT_ADVICE as ADVICE
from shoal.training.data.documents import FileDocuments
from shoal.training.errors import TrainingError

TEXTS = ["Der Müller aß Käse für 4,50 €.", 'He said "yes", twice.', "Привет,\nмир 🐟"]  # noqa: RUF001
ROWS = [{"id": number, "text": text} for number, text in enumerate(TEXTS)]
JSONL = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
AS_TYPED = (
    JSONL.encode().decode("unicode_escape").encode("utf-16", "surrogatepass").decode("utf-16")
)


def table(separator: str = ",", line_end: str = "\r\n", quoting: int = csv.QUOTE_MINIMAL) -> str:
    text = io.StringIO(newline="")
    rows = csv.writer(text, delimiter=separator, lineterminator=line_end, quoting=quoting)
    rows.writerow(["id", "Text ", "score"])
    rows.writerows([n, each, "1,5"] for n, each in enumerate(TEXTS))
    return text.getvalue()


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("bom.jsonl", b"\xef\xbb\xbf" + JSONL.encode()),
        ("utf16.jsonl", JSONL.encode("utf-16")),
        ("utf16-le.jsonl", JSONL.encode("utf-16-le")),
        ("utf16-be.jsonl", JSONL.encode("utf-16-be")),
        ("utf32.jsonl", JSONL.encode("utf-32")),
        ("rows.ndjson", JSONL.replace("\n", "\r\n").encode()),
        ("array.jsonl", json.dumps(ROWS).encode()),
        ("array.json", json.dumps(ROWS, indent=2).encode()),
        ("lines.json", JSONL.encode()),
        (
            "spread.jsonl",
            "".join(json.dumps(json.loads(x), indent=1) for x in JSONL.split("\n") if x).encode(),
        ),
        ("rows.csv", table().encode()),
        ("excel.csv", b"\xef\xbb\xbf" + table(";").encode()),
        ("declared.csv", b"sep=;\r\n" + table(";").encode()),
        ("unix.csv", table("|", "\n", csv.QUOTE_ALL).encode()),
        ("titled.csv", b"Our answers,,\r\n,,\r\n" + table().encode() + b",,\r\n"),
        ("rows.tsv", table("\t").encode("utf-16")),
    ],
)
def test_a_file_with_rows_gives_the_clean_documents(
    tmp_path: Path, name: str, content: bytes
) -> None:
    (tmp_path / name).write_bytes(content)
    documents = FileDocuments(tmp_path / name)
    assert list(documents) == TEXTS
    assert not documents.report.left_out
    notes = {note for each in documents.report.notes.values() for note in each.split("; ")}
    assert notes <= {'unused columns: "score"', "row 1 is above the table and is skipped"}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("text", ["Grüße\nan alle\n", "Привет, мир.\nХорошо!\n"])  # noqa: RUF001
def test_text_is_read_in_every_unicode_encoding(tmp_path: Path, encoding: str, text: str) -> None:
    (tmp_path / "notes.txt").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    assert list(FileDocuments(tmp_path / "notes.txt")) == [text]


def test_an_older_encoding_is_named_and_leaves_other_files_alone(
    tmp_path: Path,
) -> None:
    (tmp_path / "new.txt").write_text("Grüße", encoding="utf-8")
    (tmp_path / "old.txt").write_bytes("Käse".encode("cp1252"))
    with pytest.raises(TrainingError, match=r'old\.txt:1: not UTF-8; .*this line reads "Käse"$'):
        list(FileDocuments(tmp_path))
    assert list(FileDocuments.of(f"{tmp_path}?encoding=cp1252")) == ["Grüße", "Käse"]
    with pytest.raises(TrainingError, match='unknown encoding "latin17"'):
        FileDocuments.of(f"{tmp_path}?encoding=latin17")


@pytest.mark.parametrize(
    ("suffix", "pack"),
    [
        (".gz", gzip.compress),
        (".bz2", bz2.compress),
        (".xz", lzma.compress),
        (".zst", zstandard.ZstdCompressor().compress),
    ],
)
def test_compressed_text_is_read(
    tmp_path: Path, suffix: str, pack: Callable[[bytes], bytes]
) -> None:
    (tmp_path / f"notes.txt{suffix}").write_bytes(pack(b"one\n"))
    (tmp_path / f"rows.csv{suffix}").write_bytes(pack(table().encode()))
    assert list(FileDocuments(tmp_path)) == ["one\n", *TEXTS]


def test_a_long_zstd_window_is_read(tmp_path: Path) -> None:
    parameters = zstandard.ZstdCompressionParameters(window_log=31, enable_ldm=True)
    packed = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
    content = packed.compress(JSONL.encode()) + packed.flush()
    (tmp_path / "rows.jsonl.zst").write_bytes(content)
    assert list(FileDocuments(tmp_path / "rows.jsonl.zst")) == TEXTS


def test_everything_in_a_directory_is_read_or_named(tmp_path: Path) -> None:
    (tmp_path / "LICENSE").write_text("Free.\n")
    (tmp_path / "a.txt").write_text("One.\n")
    (tmp_path / "numbers.csv").write_text("id,score\n1,2\n")
    (tmp_path / "nulls.jsonl").write_text('{"text": "a"}\n{"text": null}\n{"text": ""}\n')
    (tmp_path / "settings.json").write_text('{"colour": "blue"}')
    (tmp_path / "letter.odt").write_bytes(b"PK")
    (tmp_path / "photo").write_bytes(bytes(range(256)))
    (tmp_path / "photo.heic").write_bytes(b"x")
    documents = FileDocuments(tmp_path)
    assert sorted(documents) == ["Free.\n", "One.\n", "a"]

    def named(reasons: dict[str, str]) -> dict[str, str]:
        return {Path(name).name: why for name, why in reasons.items()}

    assert named(documents.report.left_out) == {
        "nulls.jsonl": '2 rows: the column "text" has no text (row 2)',
        "photo": "not a text file",
        "photo.heic": "to read .heic files, append ?files=*.heic to the data path",
        "letter.odt": "unsupported document format; save it as .docx",
        "numbers.csv": "the table has numbers and no text; train on it with a custom task "
        "(--task), or append ?format=txt to train a language model on it as it is",
        "settings.json": f"found no column with text or conversations among colour; {ADVICE}",
    }
    assert list(FileDocuments.of(f"{tmp_path}?files=*.heic")) == ["x"]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        (
            "a.jsonl",
            '{"text": "a"}\n{"text": "b"\n{"text": "c"}\n' * 9,
            r"a\.jsonl:3: invalid JSON",
        ),
        (
            "a.jsonl",
            '{"text": "a"}\n{"text": "b"}, oops {"x":1}{"x":1}{"x":1}',
            "a.jsonl:2: invalid JSON",
        ),
        ("a.jsonl", '[{"text": "a"}, {"text": "b"}', "may be truncated"),
        ("a.jsonl", '{"text": 3}', 'a.jsonl:1: the column "text" contains a number'),
        (
            "a.csv",
            "text,n\na,1\nb, too,2\n",
            r"a\.csv:3: the row has 3 fields, but the table has 2 columns.* quotes",
        ),
        ("a.csv", 'text,n\na,1\n"b,2\n', "a.csv:3: not valid CSV"),
        ("a.xlsx", "PK", "a.xlsx: the file cannot be opened: .*; save it again"),
        ("a.doc", "x", "unsupported document format; save it as .docx"),
        ("a.csv", "id,score\n1,2\n", "a.csv: the table has numbers and no text;"),
    ],
)
def test_a_broken_file_is_refused_with_the_row_and_the_cause(
    tmp_path: Path, name: str, content: str, message: str
) -> None:
    (tmp_path / name).write_text(content)
    with pytest.raises(TrainingError, match=message):
        list(FileDocuments(tmp_path / name))


def test_a_long_row_is_read_once_it_is_complete_and_a_longer_one_refused(tmp_path: Path) -> None:
    path = tmp_path / "rows.json"
    long = "x" * 3_000_000
    path.write_text(json.dumps([{"text": "a"}, {"text": long}, {"text": "b"}]))
    assert [len(each) for each in FileDocuments(path)] == [1, len(long), 1]
    path.write_text(json.dumps([{"text": "a"}, {"text": long * 6}]))
    with pytest.raises(TrainingError, match="the row has more than 16,777,216 characters"):
        list(FileDocuments(path))


def test_columns_of_parquet_may_be_binary_nested_or_lists_of_messages(tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow", reason="pyarrow is not installed: Parquet untested")
    parquet = pytest.importorskip("pyarrow.parquet")
    path = tmp_path / "data.parquet"
    parquet.write_table(pyarrow.table({"text": [each.encode() for each in TEXTS]}), path)
    assert list(FileDocuments(path)) == TEXTS
    parquet.write_table(pyarrow.table({"doc": [{"text": each, "n": 1} for each in TEXTS]}), path)
    with pytest.raises(TrainingError, match=r"no column with text .*among doc"):
        list(FileDocuments(path))
    assert list(FileDocuments.of(f"{path}?text=doc.text")) == TEXTS
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Ho"}]
    parquet.write_table(pyarrow.table({"messages": [messages], "n": [1]}), path)
    (found,) = FileDocuments(path)
    assert not isinstance(found, str) and found.messages == messages
