"""Bytes become the right text, or an error that names the cause."""

import bz2
import gzip
import lzma
import random

import pytest
import zstandard

from shoal.tables.errors import InputError
from shoal.tables.text_encoding import HEAD_BYTES, UNICODE, is_text, text_of_file

PACKERS = [gzip.compress, bz2.compress, lzma.compress, zstandard.compress]
WORDS = {
    "cp1252": ["Käse", "café", "São", "5 €", "naïve", "±2 °C", "Ærø", "¿Qué?", "age", "12;3"],
    "cp1251": ["Привет", "мир", "данные", "age"],
    "shift_jis": ["こんにちは", "世界", "データ"],
    "gb18030": ["你好", "今天天气", "数据"],
}


@pytest.fixture
def read(tmp_path):
    def read(content, encoding=None, name="a.txt"):
        (tmp_path / name).write_bytes(content)
        with text_of_file(tmp_path / name, encoding) as text:
            return text.read()

    return read


@pytest.mark.parametrize("encoding", WORDS)
def test_short_legacy_text_is_never_guessed(read, tmp_path, encoding):
    rng = random.Random(0)
    for _ in range(60):
        words = [WORDS[encoding][0], *rng.choices(WORDS[encoding], k=rng.randrange(4))]
        text = rng.choice([" ", "\n", ""]).join(rng.sample(words, len(words)))
        with pytest.raises(InputError, match=r"a\.txt:\d: not UTF-8; .*\?encoding="):
            read(text.encode(encoding))
        assert is_text(tmp_path / "a.txt")
        assert read(text.encode(encoding), encoding) == read(text.encode(), encoding) == text


@pytest.mark.parametrize("encoding", [*UNICODE, "cp1252"])
@pytest.mark.parametrize("before", [20, HEAD_BYTES - 1, 3 * HEAD_BYTES])
def test_the_first_accent_may_come_anywhere(read, encoding, before):
    text = ("id,name\n" * HEAD_BYTES)[:before] + "é,1\n"
    assert read(text.encode(encoding), "cp1252") == text
    if encoding != "cp1252":
        assert read(text.encode(encoding)) == text


@pytest.mark.parametrize("shift", range(4))
def test_a_character_may_cross_the_end_of_the_sample(read, shift):
    text = "a" * shift + "🐟" * HEAD_BYTES
    assert read(text.encode(), "cp1252") == read(text.encode("utf-16")) == text


def test_mixed_and_misnamed_encodings_are_refused(read):
    with pytest.raises(InputError, match=r':2: not UTF-8, unlike the lines above.*"Käse"'):
        read("Grüße\n".encode() + "Käse\n".encode("cp1252"))
    with pytest.raises(InputError, match="the encoding that you named"):
        read("こんにちは、世界".encode("shift_jis"), "cp1252")


@pytest.mark.parametrize("pack", PACKERS)
def test_the_content_decides_on_decompression_and_damage_is_named(read, pack):
    text = "".join(f"{number},Käse\n" for number in range(30_000))
    packed = pack(text.encode("utf-16"))
    assert read(packed) == read(text.encode(), name="a.txt.gz") == text
    for damaged in (packed[:-30], packed[:12] + b"\xff" * 200):
        with pytest.raises(InputError, match="cannot be decompressed"):
            read(damaged)
