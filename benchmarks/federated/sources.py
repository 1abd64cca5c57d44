"""Fetch the public datasets, pinned by version and by the SHA-256 of the files that are used."""

import hashlib
import io
import shutil
import subprocess
import tarfile
import tempfile
import urllib.request
import zipfile
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import IO, NamedTuple

import zstandard

Files = dict[str, bytes]


class Source(NamedTuple):
    """The files that match `patterns` in one folder of a GitHub repository or Debian packages.

    In a repository, the folder may also be a ZIP file.
    """

    # OWNER/NAME with a commit or a branch, or the names of the packages with their version.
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
    "heart-disease": Source(
        "RenHongJia/ProbabilisticGraphModels",
        "29ee0d6454adc131e7ccbbebb809f825d3c3da39",
        "",
        ("processed.*.data",),
        "431545e94743306027440ee27286c4bdb751b97c21f5f0f5ce8846efd3103cef",
    ),
    "movietweetings": Source(
        "RodolfoViana/MovieTweetings",
        "004a80f1b271e900eea5a5e4b8b7ac6111db8095",
        "snapshots/100K/",
        ("movies.dat", "ratings.dat"),
        "5578dd0c4c050dc7a90464c098a3f8e018c31eeaf65c1d8829515ca3a1ed6556",
    ),
    "clothing": Source(
        "alexeygrigorev/clothing-dataset-small",
        "11961516512414bf9f6c150a832cfd21b54a6b54",
        "",
        ("validation/*/*.jpg", "test/*/*.jpg"),
        "273f10e82509b6efffcc0c891f01310f406f51a43c8f6553bc84ecb8c4a5c8fb",
    ),
    "telephone-prompts": Source(
        "asterisk-core-sounds-fr asterisk-core-sounds-fr-wav",
        "1.6.1-1",
        "usr/share/",
        ("asterisk/sounds/*/*.wav", "asterisk/sounds/*/*/*.wav", "doc/*/core-sounds-fr.txt.gz"),
        "ef42c57503ff4d82f4e216e01959c638651909041759c07b23436aec2ebc8a5e",
    ),
    "qc": Source(
        "nltk/nltk_data",
        "gh-pages",
        "packages/corpora/qc.zip",
        ("train.txt", "test.txt"),
        "00d78ce289ce30e2906500c39d6280ba35163094af27178f857d4fdd7c7482d8",
    ),
    "reuters": Source(
        "nltk/nltk_data",
        "gh-pages",
        "packages/corpora/reuters.zip",
        ("cats.txt", "training/*", "test/*"),
        "ad3db8c1a62c16aa5b6d3e2a91d5533288d536ea9de6dbdea20cf6dac57647c6",
    ),
    "sentence_polarity": Source(
        "nltk/nltk_data",
        "gh-pages",
        "packages/corpora/sentence_polarity.zip",
        ("rt-polarity.neg", "rt-polarity.pos"),
        "3f8074211d6e65b28ade61b46f27c162d522ca8684e3a8ec99c1b70f83294e14",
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
        files = _downloaded(source) if "/" in source.repository else _from_debian(source)
    if name == "heart-disease":
        # The mirror writes NaN where the UCI files have a question mark.
        files = {path: content.replace(b"NaN", b"?") for path, content in files.items()}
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
    is_zip, commit = source.folder.endswith(".zip"), source.commit
    path = f"raw/{commit}/{source.folder}" if is_zip else f"archive/{commit}.tar.gz"
    address = f"https://github.com/{source.repository}/{path}"
    try:
        with urllib.request.urlopen(address, timeout=60) as archive:
            if is_zip:
                return dict(_unzipped(source, archive))
            return dict(_extracted(source, archive, source.folder))
    except OSError as error:
        raise SystemExit(f"cannot download {address}: {error}; pass --data FOLDER") from None


def _from_debian(source: Source) -> Files:
    packages = [f"{each}={source.commit}" for each in source.repository.split()]
    files: Files = {}
    with tempfile.TemporaryDirectory() as folder:
        try:
            subprocess.run(["apt-get", "-qq", "download", *packages], cwd=folder, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise SystemExit(f"cannot download {packages}: {error}; pass --data FOLDER") from None
        for package in Path(folder).iterdir():
            archive = subprocess.check_output(["dpkg-deb", "--fsys-tarfile", package])
            files.update(_extracted(source, io.BytesIO(archive), source.folder))
    return files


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


def _unzipped(source: Source, archive: IO[bytes]) -> Iterator[tuple[str, bytes]]:
    """The wanted files of a ZIP archive that has a single top-level directory."""
    with zipfile.ZipFile(io.BytesIO(archive.read())) as entries:
        for entry in entries.infolist():
            path = entry.filename.partition("/")[2]
            if not entry.is_dir() and any(fnmatch(path, each) for each in source.patterns):
                yield path, entries.read(entry)
