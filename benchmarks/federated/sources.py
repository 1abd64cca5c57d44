"""Fetch the public datasets, pinned by version and by the SHA-256 of the files that are used."""

import hashlib
import shutil
import tarfile
import urllib.request
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import IO, NamedTuple

import zstandard

Files = dict[str, bytes]


class Source(NamedTuple):
    """The files that match `patterns` in one folder of a GitHub repository."""

    repository: str
    commit: str
    folder: str
    patterns: tuple[str, ...]
    sha256: str


SOURCES = {
    "banking77": Source(
        "PolyAI-LDN/task-specific-datasets",
        "57ec275d8078af65b7731c2a98be812d844a6d6b",
        "banking_data/",
        ("train.csv", "test.csv"),
        "1690733c4b4e4e536ea882de6cd4addc1d3b72f00b65d8db51aad6a9cebf3d11",
    ),
    "ncbi-disease": Source(
        "spyysalo/ncbi-disease",
        "5a266c6fc76fb2b5184cfa397ff0a5ecdb133aec",
        "conll/",
        ("train.tsv", "devel.tsv", "test.tsv"),
        "531c52d024faea609521a6f7f3384c3a61a131ada77c083fb78d1ea39c440871",
    ),
    "medquad": Source(
        "abachaa/MedQuAD",
        "577bd37b96c02d1833b2c9eed2de9f96964e96cb",
        "",
        ("[4679]_*_QA/*.xml",),
        "9462db845750038df52279c3063a09151687c323fc454483d0c7850c55528020",
    ),
    "mts-dialog": Source(
        "abachaa/MTS-Dialog",
        "3ff0801933608d6f570468c13125125fb5cabdea",
        "Main-Dataset/",
        ("MTS-Dialog-TrainingSet.csv", "MTS-Dialog-ValidationSet.csv", "MTS-Dialog-TestSet-1-*"),
        "9ab21c87ddfc6a072020de161debac9d7a96e13b7cf5683fe7d43ead0404759b",
    ),
    "movietweetings": Source(
        "RodolfoViana/MovieTweetings",
        "004a80f1b271e900eea5a5e4b8b7ac6111db8095",
        "snapshots/100K/",
        ("movies.dat", "ratings.dat"),
        "5578dd0c4c050dc7a90464c098a3f8e018c31eeaf65c1d8829515ca3a1ed6556",
    ),
}


def fetch(name: str, folder: Path | None, cache: Path) -> Path:
    """Return a directory in `cache` with the verified files of a dataset.

    They are downloaded, unless `folder`/NAME holds them as they are or as NAME.tar.zst.
    """
    source, target = SOURCES[name], cache / name
    if target.is_dir():
        return target
    if folder is not None and (folder / name).is_dir():
        files = _local(source, folder / name)
    else:
        files = _downloaded(source)
    if (found := digest(files)) != source.sha256:
        raise SystemExit(
            f"the {len(files)} files of {name} have the SHA-256 {found}, not {source.sha256}; "
            f"use those of {source.repository} at {source.commit}"
        )
    partial = target.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    for path, content in files.items():
        (partial / path).parent.mkdir(parents=True, exist_ok=True)
        (partial / path).write_bytes(content)
    return partial.rename(target)


def digest(files: Files) -> str:
    """One hash of the names and contents of several files."""
    lines = (f"{hashlib.sha256(files[path]).hexdigest()}  {path}\n" for path in sorted(files))
    return hashlib.sha256("".join(lines).encode()).hexdigest()


def _downloaded(source: Source) -> Files:
    address = f"https://github.com/{source.repository}/archive/{source.commit}.tar.gz"
    try:
        with urllib.request.urlopen(address, timeout=60) as archive:
            return dict(_extracted(source, archive, source.folder))
    except OSError as error:
        raise SystemExit(f"cannot download {address}: {error}; pass --data FOLDER") from None


def _local(source: Source, folder: Path) -> Files:
    if (packed := folder / f"{folder.name}.tar.zst").is_file():
        with zstandard.open(packed) as archive:
            return dict(_extracted(source, archive, ""))
    paths = (path for pattern in source.patterns for path in folder.glob(pattern))
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}


def _extracted(source: Source, archive: IO[bytes], folder: str) -> Iterator[tuple[str, bytes]]:
    """The wanted files in `folder` of a tar archive that has a single top-level directory."""
    with tarfile.open(fileobj=archive, mode="r|*") as entries:
        for entry in entries:
            path = entry.name.partition("/")[2]
            is_wanted = any(fnmatch(path, folder + pattern) for pattern in source.patterns)
            if is_wanted and entry.isfile() and (file := entries.extractfile(entry)):
                yield path.removeprefix(folder), file.read()
