"""The cost of differential privacy for a classifier: DistilBERT in a mesh of four.

    python -m benchmarks.private_classifier [--epsilons 8 none] [--wordnet /usr/share/wordnet]

Each member has 2,000 noun definitions to classify into five of WordNet's classes (WordNet 3.0,
Princeton University; Debian's package wordnet-base). `shoal init` chooses everything but epsilon.
Prints one JSON line per run with the held-out accuracy of the newest checkpoint when training ends,
which may lack the last rounds.
"""

import argparse
import json
import random
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from benchmarks.privacy import NODES, NONE, mesh
from shoal.node.daemon.daemon import worker_configuration
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from shoal.node.storage.checkpoints import model_file
from shoal.node.storage.genesis import load_genesis
from shoal.training.data.examples import Example
from shoal.training.models.weights_file import read_weights
from shoal.training.settings import SessionConfig
from shoal.training.workloads import workload_of

MODEL = Path("hub:distilbert/distilbert-base-uncased")
# Keyed by WordNet's lexicographer file numbers.
CLASSES = {"04": "act", "05": "animal", "06": "artifact", "10": "communication", "20": "plant"}
RECORDS, NEW, BATCH, WORDS_MAX = 2000, 1000, 50, 12


def definitions(wordnet: Path) -> list[Example]:
    """Return the same number of short definitions from each class, shuffled."""
    path, rng = wordnet / "data.noun", random.Random(0)
    labels = {}
    for line in path.read_text().splitlines():
        text = line.partition(" | ")[2].partition(";")[0].strip()
        if 0 < len(text.split()) <= WORDS_MAX:
            labels[text] = CLASSES.get(line.split()[1])
    found = []
    for label in CLASSES.values():
        pairs = [Example(text, label, path) for text, each in labels.items() if each == label]
        found += rng.sample(pairs, (NODES * RECORDS + NEW) // len(CLASSES))
    return rng.sample(found, len(found))


def accuracies(node: Path, new: Sequence[Example]) -> dict[str, float]:
    """Return the accuracy of a mesh's initial and final weights."""
    genesis, anchor, _ = load_genesis(node / "genesis")
    config = SessionConfig.from_json(worker_configuration(load_settings(node), genesis))
    model = workload_of(config).build(0)
    batches = [new[at : at + BATCH] for at in range(0, len(new), BATCH)]

    def accuracy(weights: torch.Tensor) -> float:
        with model.holding(weights), torch.no_grad():
            return model.score(batches)["accuracy"]

    last = read_weights(model_file(newest_checkpoint(node)), model)
    return {"before": accuracy(anchor.to_weights()), "accuracy": accuracy(last)}


def run(epsilon: str, pairs: Sequence[Example]) -> dict[str, Any]:
    """Train a mesh, and measure it."""
    with tempfile.TemporaryDirectory(prefix="shoal-privacy-") as scratch:
        place, began = Path(scratch), time.monotonic()
        for index in range(NODES):
            rows = (
                {"text": each.inputs, "label": each.target} for each in pairs[NEW + index :: NODES]
            )
            (place / f"notes{index}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        preset = "" if epsilon == NONE else f"[privacy]\nepsilon = {epsilon}"
        nodes = mesh(
            place, MODEL, NODES, preset, options=("--lora", "--labels", ",".join(CLASSES.values()))
        )
        line = {"epsilon": epsilon, "seconds": round(time.monotonic() - began)}
        new = sorted(pairs[:NEW], key=lambda each: len(each.inputs))
        return {"benchmark": "private_classifier", **line, **accuracies(nodes[0], new)}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--epsilons", nargs="+", default=["8", NONE])
    parser.add_argument("--wordnet", type=Path, default=Path("/usr/share/wordnet"))
    args = parser.parse_args()
    for epsilon in args.epsilons:
        print(json.dumps(run(epsilon, definitions(args.wordnet))), flush=True)


if __name__ == "__main__":
    main()
