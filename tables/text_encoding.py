"""Open a file as text: decompress it and detect its encoding.

Detection uses the content rather than the name: the magic bytes of gzip, zstd, bzip2 and xz, and
byte-order marks. Without a mark, text is UTF-8, or UTF-16 if every second byte of its spaces and
digits is zero. Legacy encodings cannot be distinguished, so the user must specify them.
"""

import bz2
import codecs
import gzip
import io
import lzma
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, BinaryIO, TextIO, cast

import zstandard

from shoal.tables.errors import InputError

HEAD_BYTES = 64 * 1024
BLOCK_BYTES = 1 << 20
# `zstd --long=31` writes the largest window. Memory is only used as far as the file fills it.
ZSTD_WINDOW_BYTES_MAX = 1 << 31
EXCERPT_CHARACTERS = 40
# UTF-32 first: its mark begins like that of UTF-16.
BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_CORRUPT = (EOFError, gzip.BadGzipFile, lzma.LZMAError, zlib.error, zstandard.ZstdError)
# Control characters that occur in text: tab, line ends, form feed, escape and DOS end of file.
CONTROLS_IN_TEXT = frozenset(b"\t\n\r\f\x1a\x1b")
# The fraction of other control characters above which a file is not text.
CONTROLS_SHARE_MAX = 0.01


@contextmanager
def open_text(file: BinaryIO, encoding: str | None = None) -> Iterator[TextIO]:
    """Yield the text of an open file, with "\\n" line ends. The file stays open.

    `encoding` applies to files that have no byte-order mark and are not UTF-8. `explained`
    translates the errors that reading can raise.
    """
    # A mark in the middle of UTF-8 text stays, since it is a character there.
    found = _encoding(_head(decompressed(file)))
    if found == "utf-8" and encoding is not None and not _is_utf8(decompressed(file)):
        found = encoding
    text = io.TextIOWrapper(cast(BinaryIO, decompressed(file)), encoding=found)
    try:
        yield text
    finally:
        if (content := text.detach()) is not file:
            content.close()


@contextmanager
def text_of_file(path: Path, encoding: str | None = None) -> Iterator[TextIO]:
    """Like `open_text`, for a path; raises InputError."""
    with explained(path), path.open("rb") as file, open_text(file, encoding) as text:
        yield text


def is_text(path: Path) -> bool:
    """Return whether a file begins with text, in Unicode or a legacy encoding; raises OSError."""
    with path.open("rb") as file:
        try:
            head = _head(decompressed(file))
        except (OSError, *_CORRUPT):
            return False
    encoding = _encoding(head)
    text = head if encoding == "utf-8" else head.decode(encoding, "ignore").encode()
    return _count_controls(text) <= CONTROLS_SHARE_MAX * len(text)


def decompressed(file: BinaryIO) -> IO[bytes]:
    """Return the content of a file that may be compressed, from its start."""
    file.seek(0)
    first = file.read(6)
    file.seek(0)
    if first.startswith(b"\x1f\x8b"):
        return cast(IO[bytes], gzip.GzipFile(fileobj=file))
    if first.startswith(b"\x28\xb5\x2f\xfd"):
        decompressor = zstandard.ZstdDecompressor(max_window_size=ZSTD_WINDOW_BYTES_MAX)
        return decompressor.stream_reader(file, read_across_frames=True, closefd=False)
    if first.startswith(b"BZh"):
        return cast(IO[bytes], bz2.BZ2File(file))
    if first == b"\xfd7zXZ\x00":
        return cast(IO[bytes], lzma.LZMAFile(file))
    return file


def known_encoding(name: str) -> str:
    """Return Python's canonical name for an encoding; raises InputError if it is unknown."""
    try:
        "".encode(name)
        return codecs.lookup(name).name
    except (LookupError, ValueError):
        raise InputError(
            f'unknown encoding "{name}"; common ones are cp1252 (Western Europe), cp1250 (Central '
            "Europe), cp1251 (Cyrillic), shift_jis and gb18030"
        ) from None


@contextmanager
def explained(path: Path) -> Iterator[None]:
    """Translate errors from reading a file to one line that names it and the cause."""
    try:
        yield
    except _CORRUPT as error:
        raise InputError(f"{path}: cannot be decompressed: {error}; get a new copy") from None
    except UnicodeError:
        raise InputError(_describe_decode_error(path)) from None
    except OSError as error:
        reason = error.strerror or str(error)
        raise InputError(f"{path}: {reason}; check the file and its permissions") from None


def _head(content: IO[bytes]) -> bytes:
    head = b""
    while len(head) < HEAD_BYTES and (part := content.read(HEAD_BYTES - len(head))):
        head += part
    return head


def _encoding(head: bytes) -> str:
    for mark, name in BYTE_ORDER_MARKS:
        if head.startswith(mark):
            return name
    even, odd = head[::2].count(0), head[1::2].count(0)
    zeros = even or odd
    if bool(even) == bool(odd):
        return "utf-8"
    # In UTF-16, half the bytes of Latin text are zero, and other scripts also produce other control
    # bytes. A few zeros alone indicate a damaged UTF-8 file.
    if zeros < len(head) // 4 and _count_controls(head) == zeros:
        return "utf-8"
    name = "utf-16-be" if even else "utf-16-le"
    text = head[: len(head) & ~1].decode(name, "replace")
    invalid = text.count("\ufffd") + _count_controls(text.encode())
    return name if invalid <= CONTROLS_SHARE_MAX * len(text) else "utf-8"


def _count_controls(text: bytes) -> int:
    """Count the control characters that do not normally occur in text."""
    return sum(text.count(byte) for byte in range(32) if byte not in CONTROLS_IN_TEXT)


def _is_utf8(content: IO[bytes]) -> bool:
    try:
        for _ in codecs.iterdecode(iter(lambda: content.read(BLOCK_BYTES), b""), "utf-8"):
            pass
    except UnicodeDecodeError:
        return False
    return True


def _describe_decode_error(path: Path) -> str:
    """Describe the first line that cannot be decoded, unless the file is not text at all."""
    if not is_text(path):
        return f"{path}: unsupported binary format; save a table as .csv or .parquet"
    with path.open("rb") as file:
        for number, line in enumerate(decompressed(file), start=1):
            try:
                line.decode()
            except UnicodeDecodeError as error:
                begin = max(0, error.start - EXCERPT_CHARACTERS // 2)
                excerpt = line[begin : begin + EXCERPT_CHARACTERS].decode("cp1252", "replace")
                text = "".join(each if each.isprintable() else " " for each in excerpt).strip()
                return (
                    f"{path}:{number}: not UTF-8; convert the file, or append ?encoding=NAME to "
                    f'the data path. In cp1252 (Windows, Western Europe) this line reads "{text}"'
                )
    return f"{path}: its text does not match its byte-order mark; save it again as UTF-8"
