"""Sample data for two members, in common file formats.

Each function writes one member's data and returns its path. The data is non-IID: each member sees
little or nothing of what the other sees most.
"""

import ast
import csv
import random
import re
import subprocess
import sysconfig
from collections.abc import Iterable, Sequence
from itertools import product
from pathlib import Path
from typing import Any

PACKAGES = ("asyncio", "email", "tkinter", "logging", "unittest")
DRUGS = ("apixaban", "bisoprolol", "ramipril", "torasemide", "metformin", "pantoprazole")
PEOPLE = ("Ann Berg", "Bela Kiss", "Carl Diaz", "Dora Novak", "Emil Roth", "Fay Wong", "Gus Olsen")
TOWNS = ("Leeds", "Graz", "San Diego", "Porto", "Cape Town", "Turku")
DAYS = {"Monday": "Montag", "Tuesday": "Dienstag", "Friday": "Freitag", "Sunday": "Sonntag"}
TOOLS = {
    "rake": "Der Rechen", "ladder": "Die Leiter", "anvil": "Der Amboss",
    "jigsaw": "Die Stichsäge", "trailer": "Der Anhänger", "loom": "Der Webstuhl",
}  # fmt: skip


def classifier(place: Path, member: int) -> Path:
    """Write 1,000 sentences of Python's own documentation, labelled with their package."""
    rows = []
    for package, of_first in zip(PACKAGES, (380, 380, 200, 20, 20), strict=True):
        sentences = random.Random(0).sample(sorted(set(_sentences(package))), 400)
        rows += [(each, package) for each in (sentences[:of_first], sentences[of_first:])[member]]
    return _table(place / f"sentences{member}.csv", ("text", "label"), rows)


def _sentences(package: str) -> Iterable[str]:
    for file in (Path(sysconfig.get_path("stdlib")) / package).rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                text = " ".join((ast.get_docstring(node) or "").split())
                yield from (each for each in re.split(r"(?<=\.) ", text) if 20 < len(each) < 200)


def tagger(place: Path, member: int) -> Path:
    """Write generated notes: people and drugs for one member, people and towns for the other."""
    import pyarrow
    from pyarrow import parquet

    label, things = (("DRUG", DRUGS), ("TOWN", TOWNS))[member]
    rows = []
    for person, verb, thing, day in product(PEOPLE, ("asked about", "mentioned"), things, DAYS):
        row: dict[str, list[str]] = {"tokens": [], "ner_tags": []}
        for words, tag in ((person, "PERSON"), (verb, ""), (thing, label), (f"on {day} .", "")):
            for at, word in enumerate(words.split()):
                row["tokens"].append(word)
                row["ner_tags"].append(f"{'I' if at else 'B'}-{tag}" if tag else "O")
        rows.append(row)
    parquet.write_table(pyarrow.Table.from_pylist(rows), path := place / f"notes{member}.parquet")
    return path


def translator(place: Path, member: int) -> Path:
    """Write generated messages of a tool rental shop; each branch has different tools."""
    rows = [
        (
            f"The {tool} is due on {day} at {hour}.",
            f"{TOOLS[tool]} ist am {DAYS[day]} um {hour} Uhr fällig.",
        )
        for tool, day, hour in product([*TOOLS][member::2], DAYS, range(8, 18))
    ]
    return _table(place / f"messages{member}.csv", ("English", "German"), rows)


def speech(place: Path, member: int) -> Path:
    """Write drug orders spoken by espeak-ng; each ward has different drugs."""
    (folder := place / f"orders{member}").mkdir()
    for number, (drug, verb, day) in enumerate(
        product(DRUGS[member::2], ("Give", "Stop", "Order", "Double"), DAYS)
    ):
        text, file = f"{verb} {drug} on {day}.", folder / f"{number}.wav"
        subprocess.run(
            ["espeak-ng", "-s", str(130 + number % 5 * 10), "-w", file, text], check=True
        )
        file.with_suffix(".txt").write_text(text)
    return folder


def images(place: Path, member: int) -> Path:
    """Handwritten digits (Alpaydin and Kaynak, 1998): 0 to 2 at one member, 1 to 3 at the other."""
    from PIL import Image
    from sklearn.datasets import load_digits

    digits, folder = load_digits(), place / f"digits{member}"
    for digit in range(member, member + 3):
        (folder / str(digit)).mkdir(parents=True)
        for number in (digits.target == digit).nonzero()[0][member:60:2]:
            Image.fromarray((15 * digits.images[number]).astype("uint8")).save(
                folder / f"{digit}/{number}.png"
            )
    return folder


def _table(path: Path, header: Sequence[str], rows: Sequence[Sequence[Any]]) -> Path:
    with path.open("w", encoding="utf-8-sig", newline="") as file:
        csv.writer(file).writerows([header, *rows])
    return path
