"""Does a continuation forget the site that sits it out, and does it learn new labels?

    python -m benchmarks.continuation [--data FOLDER] [--seeds 0 1 2] [--retention 0 default]

Real nodes follow docs/lifecycle.md with MiniLM and Banking77. North, south and west each have 12 of
24 intents, and six are only at west. Then west's node is switched off, and the others continue the
model with east, which has north's intents and six new ones. Each model prints a line of JSON with
its accuracy on the intents of each group. Jobs that have finished in --work are not repeated.
"""

import argparse
import csv
import json
import os
import random
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import transformers

import shoal
from benchmarks.federated.datasets import Data, Example, banking77
from benchmarks.federated.processes import ROOT
from benchmarks.federated.sources import fetch
from tests.support.consortium import Consortium

BASE, EPOCHS, JOB_S, BATCH = "hub:sentence-transformers/all-MiniLM-L6-v2", 2, 1800, 32
NORTH, SOUTH, WEST, EAST = range(4)
# The numbers of each site's intents, and its rows of each.
SITES = (
    (range(12), 38),
    (range(6, 18), 38),
    (range(12, 24), 38),
    ((*range(12), *range(24, 30)), 25),
)
GROUPS = {"west": range(12, 24), "north and south": range(18), "new labels": range(24, 30)}
OLD, INTENTS, VALIDATION_ROWS = 24, 30, 20


def write_sites(data: Data, place: Path, seed: int) -> tuple[list[str], list[Example]]:
    """Write each site's table. Returns the intents, and validation rows that no site has."""
    draws, pools = random.Random(seed), defaultdict[str, list[Example]](list)
    for each in draws.sample(data.owned, len(data.owned)):
        pools[each.target].append(each)
    needed = VALIDATION_ROWS + max(sum(n for own, n in SITES if it in own) for it in range(INTENTS))
    intents = draws.sample(sorted(name for name in pools if len(pools[name]) >= needed), INTENTS)
    for site, (own, count) in enumerate(SITES):
        rows = [pools[intents[each]].pop()[:2] for each in own for _ in range(count)]
        with (place / f"text{site}.csv").open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([("text", "label"), *rows])
    return intents, [each for name in intents for each in pools[name][:VALIDATION_ROWS]]


def run_jobs(place: Path, intents: Sequence[str], seed: int, retentions: Sequence[str]) -> None:
    """Train the first model, and a continuation for each value of `recipe.retention`."""
    nodes = sorted(place.glob("mesh/node?"))
    sites = Consortium(place, nodes) if nodes else Consortium.create(place, len(SITES))
    north, done = sites.jobs[NORTH], {each["name"] for each in sites.jobs[NORTH].list()}
    for index, jobs in enumerate(sites.jobs):
        jobs.add_dataset("text", place / f"text{index}.csv")

    def finish(name: str, *others: int) -> None:
        sites.accept(name, *others)
        sites.until(lambda: sites.facts(NORTH, name)["state"] == "finished", JOB_S)
        sites.reach(name, "finished", *others)

    common: dict[str, Any] = {"dataset": "text", "epochs": EPOCHS, "seed": seed}
    with sites:
        if "first" not in done:
            first: dict[str, Any] = {
                "model": BASE,
                "labels": intents[:OLD],
                "sites": ["node1", "node2"],
            }
            north.propose("first", **common, **first)
            finish("first", SOUTH, WEST)
            # With this job, the model's owners let east have it.
            north.propose_evaluation("external", ["first"], dataset="text", sites=["node3"])
            finish("external", SOUTH, WEST, EAST)
        sites.kill(WEST)
        for each in (it for it in retentions if f"second-{it}" not in done):
            settings = {} if each == "default" else {"recipe.retention": int(each)}
            second: dict[str, Any] = {
                "from_job": "first",
                "labels": intents,
                "sites": ["node1", "node3"],
            }
            north.propose(f"second-{each}", **common, **second, settings=settings)
            finish(f"second-{each}", SOUTH, EAST)


@torch.no_grad()
def accuracies(job: Path, rows: Sequence[Example], intents: Sequence[str]) -> Mapping[str, float]:
    """Return the accuracy of a job's best checkpoint on each group of intents, in percent."""
    model, right = shoal.load(job), defaultdict[str, list[bool]](list)
    tokenizer = transformers.AutoTokenizer.from_pretrained(job / "genesis/tokenizer")
    rows = sorted((it for it in rows if it.target in intents), key=lambda it: len(it.input))
    for start in range(0, len(rows), BATCH):
        batch = rows[start : start + BATCH]
        inputs = tokenizer([each.input for each in batch], padding=True, return_tensors="pt")
        for each, found in zip(batch, model(**inputs).logits.argmax(-1).tolist(), strict=True):
            right[each.target].append(model.config.id2label[found] == each.target)
    groups = {name: [it for n in own for it in right[intents[n]]] for name, own in GROUPS.items()}
    return {name: round(100 * sum(each) / len(each), 1) for name, each in groups.items()}


def main() -> None:
    """See the top of this file."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="read FOLDER/banking77")
    parser.add_argument("--work", type=Path, default=ROOT / "runs/continuation")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--retention", nargs="*", default=["0", "default"])
    parser.add_argument("--validation", action="store_true", help="score rows for tuning instead")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    data = banking77(fetch("banking77", arguments.data, arguments.work))
    for seed in arguments.seeds:
        (place := arguments.work / f"seed{seed}").mkdir(exist_ok=True)
        intents, validation = write_sites(data, place, seed)
        names = ["first", *(f"second-{each}" for each in arguments.retention)]
        jobs = [place / "mesh/node0/jobs" / each for each in names]
        if not all(map(Path.is_dir, jobs)):
            run_jobs(place, intents, seed, arguments.retention)
        for job in jobs:
            found = accuracies(job, validation if arguments.validation else data.test, intents)
            print(json.dumps({"seed": seed, "job": job.name, **found}), flush=True)


if __name__ == "__main__":
    main()
