"""The files of a source, and the reader for each. FORMATS has one for each extension."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from shoal.tables.cells import Part
from shoal.tables.delimited import delimited_parts
from shoal.tables.errors import InputError
from shoal.tables.grid import Reading
from shoal.tables.mapping import SiteMapping, read_mapping
from shoal.tables.source import (
    DOCUMENTATION,
    ENCODING,
    FILES,
    FORMAT,
    MAPPING,
    files_in,
    listed,
    options_of,
    path_of,
    suffix_of,
)
from shoal.tables.text_encoding import known_encoding
from shoal.tables.typed_files import parquet_parts

FORMATS: dict[str, Callable[[Path, Reading], list[Part]]] = {
    **dict.fromkeys((".csv", ".tsv"), delimited_parts),
    ".parquet": parquet_parts,
}


def mapping_of(source: str) -> SiteMapping:
    """Return a source's mapping, with the encoding of its options; raises InputError."""
    options = options_of(source)
    mapping = read_mapping(options[MAPPING]) if MAPPING in options else SiteMapping()
    if ENCODING in options:
        return replace(mapping, encoding=known_encoding(options[ENCODING]))
    return mapping


def files_of(source: str) -> list[Path]:
    """Return a source's file, or the files in its directory; raises InputError."""
    path = path_of(source)
    if not path.exists():
        raise InputError(f"{path} does not exist; the table must be a file or a directory")
    if not path.is_dir():
        return [path]
    files = files_in(path, listed(options_of(source).get(FILES, "")))
    return [each for each in files if not DOCUMENTATION.fullmatch(each.name)]


def parts_of(source: str, reading: Reading) -> Iterator[Part]:
    """Yield the table of each file; raises TableError or InputError."""
    chosen = options_of(source).get(FORMAT)
    for path in files_of(source):
        suffix = f".{chosen}" if chosen else suffix_of(path)
        yield from FORMATS.get(suffix, delimited_parts)(path, reading)
