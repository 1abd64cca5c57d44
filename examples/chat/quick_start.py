"""Run the README's quick start on a table of facts, then ask for them in other words.

Usage: python -m examples.chat.quick_start TABLE [--model M] [--directory DIR] [OPTIONS OF init]

TABLE.csv is the training data. TABLE_questions.csv has questions that are not in it, each with a
phrase that the answer must contain. The output is one JSON line.
"""

import argparse
import csv
import json
import resource
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from examples.chat.facts import GENERAL, Asked, right, served, shoal
from shoal.node.common.free_ports import free_ports

HERE = Path(__file__).parent
MODEL = "hub:HuggingFaceTB/SmolLM2-360M-Instruct"
ENCODER = "train.sentence_encoder=hub:sentence-transformers/all-mpnet-base-v2"
TABLES = sorted(path.stem.removesuffix("_questions") for path in HERE.glob("*_questions.csv"))


def run(name: str, model: str, directory: Path, options: Sequence[str]) -> dict[str, object]:
    """Train on one table and return the results."""
    node, port = directory / "chat" / "node0", free_ports(1)[0]
    init = shoal("init", node.parent, "--nodes", 1, "--lora", "--model", model, "--data",
                 HERE / f"{name}.csv", "--host", "127.0.0.1", "--port", port, "--set", ENCODER,
                 *options)  # fmt: skip
    with (directory / "node0.log").open("w") as log:
        for command in (init, shoal("run", node, "--until-done")):
            subprocess.run(command, stdout=log, stderr=log, check=True)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)

    with (HERE / f"{name}_questions.csv").open(encoding="utf-8", newline="") as file:
        reworded = [Asked(row["question"], (row["expected"],)) for row in csv.DictReader(file)]
    tests = {"reworded": reworded, "general": [Asked(*each) for each in GENERAL.items()]}
    with served(node, directory / "serve.log", model) as url:
        scores = {
            test: f"{right(url, questions, directory / 'answers.txt')} of {len(questions)}"
            for test, questions in tests.items()
        }
    return {"table": name, **scores, "cpu_seconds": round(usage.ru_utime + usage.ru_stime)}


def main() -> None:
    """Run the example."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("table", choices=TABLES)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--directory", type=Path, help="keep the node and the answers here")
    arguments, options = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as temporary:
        directory = arguments.directory or Path(temporary)
        directory.mkdir(parents=True, exist_ok=True)
        print(json.dumps(run(arguments.table, arguments.model, directory, options)))


if __name__ == "__main__":
    main()
