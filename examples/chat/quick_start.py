"""Run the README's quick start on a table of facts, then ask for them in other words.

Usage: python -m examples.chat.quick_start [--table FILE] [--model M] [--encoder] [OPTIONS OF init]

Beside a table NAME.csv, NAME_questions.csv has questions that are not in it, each with a phrase
that the answer must contain. The output is one JSON line, whose times are those of `shoal init` and
`shoal run`.
"""

import argparse
import csv
import json
import resource
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from examples.chat.facts import GENERAL, Asked, right, served, shoal
from shoal.node.common.free_ports import free_ports

TABLE = Path(__file__).with_name("shop.csv")
MODEL = "hub:HuggingFaceTB/SmolLM2-360M-Instruct"
ENCODER = "train.sentence_encoder=hub:sentence-transformers/all-mpnet-base-v2"


def run(table: Path, model: str, directory: Path, options: Sequence[str]) -> dict[str, object]:
    """Train on one table and return the results."""
    node, port = directory / "chat" / "node0", free_ports(1)[0]
    init = shoal("init", node.parent, "--nodes", 1, "--lora", "--model", model, "--data",
                 table, "--host", "127.0.0.1", "--port", port, *options)  # fmt: skip
    began = time.monotonic()
    with (directory / "node0.log").open("w") as log:
        for command in (init, shoal("run", node, "--until-done")):
            subprocess.run(command, stdout=log, stderr=log, check=True)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = {"wall": time.monotonic() - began, "cpu": usage.ru_utime + usage.ru_stime}

    with table.with_stem(f"{table.stem}_questions").open(encoding="utf-8", newline="") as file:
        reworded = [Asked(row["question"], (row["expected"],)) for row in csv.DictReader(file)]
    tests = {"reworded": reworded, "general": [Asked(*each) for each in GENERAL.items()]}
    with served(node, directory / "serve.log", model) as url:
        scores = {
            test: f"{right(url, questions, directory / 'answers.txt')} of {len(questions)}"
            for test, questions in tests.items()
        }
    times = {f"{name}_seconds": round(each) for name, each in seconds.items()}
    return {"table": table.name, **scores, **times}


def main() -> None:
    """Run the example."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--table", type=Path, default=TABLE)
    parser.add_argument("--encoder", action="store_true", help="add synthetic questions")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--directory", type=Path, help="keep the node and the answers here")
    arguments, options = parser.parse_known_args()
    if arguments.encoder:
        options += ["--set", ENCODER]
    with tempfile.TemporaryDirectory() as temporary:
        directory = arguments.directory or Path(temporary)
        directory.mkdir(parents=True, exist_ok=True)
        print(json.dumps(run(arguments.table, arguments.model, directory, options)))


if __name__ == "__main__":
    main()
