"""Compare each site's own version of a model with the shared one, and with training alone.

    python -m benchmarks.own_versions classifiers DATA   MiniLM on three divisions of Banking77
    python -m benchmarks.own_versions chat DATA          SmolLM2 with LoRA on two sources of MedQuAD
    python -m benchmarks.own_versions heart DATA         a logistic regression at four hospitals
    python -m benchmarks.own_versions stroke DATA        the same in 24 countries

DATA is as for benchmarks/public.py and benchmarks/tables.py. The first two run on real nodes, which
stay in --work, and the others do with --nodes. Each prints lines of JSON, and then their means.
"""

import argparse
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pandas as pd

from benchmarks.federated.datasets import banking77, medquad
from benchmarks.federated.processes import ROOT
from benchmarks.federated.sources import fetch
from benchmarks.own_versions.splits import SPLITS


def _rows(arguments: argparse.Namespace) -> Iterator[dict[str, Any]]:
    work, seeds = arguments.work.resolve(), arguments.seeds
    if arguments.benchmark == "classifiers":
        from benchmarks.own_versions import classifiers

        data = banking77(fetch("banking77", arguments.data, work))
        for seed in seeds or range(3):
            for split in arguments.splits:
                yield from classifiers.measure(data, split, seed, work / f"{split}-{seed}")
    elif arguments.benchmark == "chat":
        from benchmarks.own_versions import chat

        data = medquad(fetch("medquad", arguments.data, work), chat.ROWS, 0, chat.TESTED)
        yield from chat.measure(data, work / "chat")
    else:
        from benchmarks.own_versions import tables

        is_heart = arguments.benchmark == "heart"
        rows = (tables.heart if is_heart else tables.stroke)(arguments.data)
        for seed in seeds or range(50 if is_heart else 10):
            with tempfile.TemporaryDirectory() as place:
                yield from tables.measure(rows, seed, Path(place), on_nodes=arguments.nodes)


def main() -> None:
    """See the top of this file."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("benchmark", choices=("classifiers", "chat", "heart", "stroke"))
    parser.add_argument("data", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+")
    parser.add_argument("--splits", nargs="+", choices=SPLITS, default=SPLITS)
    parser.add_argument("--nodes", action="store_true")
    parser.add_argument("--work", type=Path, default=ROOT / "runs/own_versions")
    rows = []
    for row in _rows(parser.parse_args()):
        print(json.dumps(row), flush=True)
        rows.append(row)
    table = pd.DataFrame(rows)
    means = table.groupby([it for it in ("split", "site") if it in table]).mean(numeric_only=True)
    print(means.round(4).to_string())


if __name__ == "__main__":
    main()
