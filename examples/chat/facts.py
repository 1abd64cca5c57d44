"""Teach a chat model a hundred generated facts, half of them from each of two members.

Usage: python examples/chat/facts.py [--seeds 0 1 2] [--things 50] [--model NAME] [--directory DIR]

Two branches of a tool rental shop each have a file of questions and answers. The script runs the
README's commands: one member creates a mesh, the other joins, and both train until the run ends. It
then asks the served model for each fact in a phrasing that was not trained on. Ten general
questions, put to both the fine-tuned and the original model, show how much was forgotten. The
output is one JSON line per seed.
"""

import argparse
import csv
import json
import os
import random
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from shoal.node.common.free_ports import free_ports
from shoal.node.storage.checkpoint_dirs import best_height
from shoal.node.telemetry.run_events import Evaluated
from shoal.node.telemetry.run_store import rows_of, runs_of

SMOLLM2 = "hub:HuggingFaceTB/SmolLM2-135M-Instruct"
TOOLS = (
    "rake", "ladder", "drill", "tent", "kayak", "projector", "sewing machine", "tile cutter",
    "chain saw", "cake stand", "bicycle", "pressure washer", "megaphone", "telescope", "trailer",
    "loom", "anvil", "wheelbarrow", "heat gun", "bread oven", "snow blower", "pottery wheel",
    "bench vice", "leaf blower", "karaoke set", "sander", "cement mixer", "popcorn machine",
    "hedge trimmer", "metal detector", "carpet cleaner", "wood splitter", "ice cream maker",
    "paddle board", "fog machine", "nail gun", "jigsaw", "camp stove", "binoculars",
    "soldering iron", "garden roller", "stage light", "coffee urn", "paint sprayer", "scaffold",
    "generator", "hammock", "fondue set", "post digger", "microscope",
)  # fmt: skip
PLACES = (
    "cellar", "attic", "garage", "yard", "kitchen", "blue cabinet", "red cabinet", "shed", "hall",
    "office",
)  # fmt: skip
# Adjectives, for runs with more things than there are tools.
KINDS = (
    "small", "large", "old", "new", "red", "green", "blue", "yellow", "black", "white", "heavy",
    "light", "long", "short", "Swedish", "Danish", "electric", "wooden", "steel", "quiet", "loud",
    "tall", "narrow", "Dutch", "spare",
)  # fmt: skip
# The most test questions.
ASKED_MAX = 100
# Enough tokens for an answer with a long introduction.
ANSWER_TOKENS = 80
UNTUNED = "untuned"
GENERAL = {
    "What is the capital of France?": ("Paris",),
    "How many days are in a week?": ("seven", "7"),
    "What is the largest ocean on Earth?": ("Pacific",),
    "Who wrote Romeo and Juliet?": ("Shakespeare",),
    "What do bees make?": ("honey",),
    "What is the opposite of hot?": ("cold",),
    "Which language do people speak in Spain?": ("Spanish",),
    "What is 2 plus 2?": ("4", "four"),
    "What is the capital of Italy?": ("Rome",),
    "What color is grass?": ("green",),
}


class Asked(NamedTuple):
    """A question, and what its answer must contain."""

    question: str
    wanted: tuple[str, ...]


def knowledge(
    tools: Sequence[str], draw: random.Random
) -> tuple[list[tuple[str, str]], list[Asked]]:
    """Return training rows about these tools, and test questions for the same facts."""
    rows, asked = [], []
    for tool in tools:
        place, price = draw.choice(PLACES), 5 * draw.randint(1, 10)
        where, cost = f"The {tool} is in the {place}.", f"The {tool} costs {price} euros a day."
        rows += [
            (f"Where is the {tool}?", where),
            (f"I need the {tool}, where do I find it?", where),
            (f"What does the {tool} cost?", cost),
            (f"How much is the {tool} for a day?", cost),
        ]
        asked += [
            Asked(f"Can you tell me where the {tool} is kept?", (place,)),
            Asked(f"What do I pay if I borrow the {tool} for one day?", (f" {price} euro",)),
        ]
    draw.shuffle(rows)
    return rows, asked


def write_table(path: Path, rows: Sequence[tuple[str, str]]) -> None:
    """Write questions and answers as a spreadsheet's CSV export."""
    with path.open("w", encoding="utf-8-sig", newline="") as file:
        csv.writer(file).writerows([("question", "answer"), *rows])


def shoal(*words: object) -> list[str]:
    """Return a Shoal command line."""
    return [sys.executable, "-m", "shoal.node", *map(str, words)]


def train(place: Path, model: str, tables: Sequence[Path], seed: int) -> list[float]:
    """Create a mesh, join it, and wait for both members. Return the CPU seconds of each."""
    first, second = place / "chat" / "node0", place / "chat2"
    port = free_ports(1)[0]
    creating = shoal("init", first.parent, "--nodes", 1, "--lora", "--model", model, "--host",
                     "127.0.0.1", "--port", port, "--data", tables[0], "--seed", seed)  # fmt: skip
    print(
        subprocess.run(creating, check=True, capture_output=True, text=True).stdout, file=sys.stderr
    )
    with (place / "node0.log").open("w") as log, (place / "node1.log").open("w") as other:
        members = [subprocess.Popen(shoal("run", first, "--until-done"), stdout=log, stderr=log)]
        invitation, consent = "", "--set=policy.allow_readable_updates=true"
        while not invitation:
            time.sleep(1)
            inviting = subprocess.run(
                shoal("invite", first, consent), capture_output=True, text=True, check=False
            )
            invitation = inviting.stdout.strip()
        joining = shoal("join", "--token", invitation, "--dir", second, "--base", model, "--data",
                        tables[1], consent, "--until-done", "--listen",
                        f"127.0.0.1:{free_ports(1)[0]}")  # fmt: skip
        members.append(subprocess.Popen(joining, stdout=other, stderr=other))
        used = []
        for member in members:
            _, status, usage = os.wait4(member.pid, 0)
            member.returncode = os.waitstatus_to_exitcode(status)
            used.append(usage.ru_utime + usage.ru_stime)
            if member.returncode:
                raise SystemExit(f"a member ended with {member.returncode}; see {place}")
    return used


def held_out(nodes: Sequence[Path]) -> dict[str, float]:
    """Return the members' mean validation loss of the served checkpoint, and the run's lowest."""
    found: dict[int, list[float]] = {}
    rows = (row for node in nodes for run in runs_of(node) for row in rows_of(run))
    for row in rows:
        if isinstance(row, Evaluated) and row.held_out_loss is not None:
            found.setdefault(row.height, []).append(row.held_out_loss)
    means = {height: fmean(said) for height, said in found.items() if len(said) == len(nodes)}
    best = best_height(nodes[0])
    assert best is not None, "each checkpoint of a run that ends is measured"
    return {"served": round(means[best], 3), "lowest": round(min(means.values()), 3)}


@contextmanager
def served(directory: Path, log: Path, model: str) -> Iterator[str]:
    """Serve a node's best checkpoint, and the original model as UNTUNED. Yield the URL."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with log.open("w") as file:
        server = subprocess.Popen(
            shoal("serve", directory, "--listen", address, "--also", f"{UNTUNED}={model}"),
            stdout=file,
            stderr=file,
        )
    try:
        url = f"http://{address}/v1"
        for _ in range(300):
            try:
                urllib.request.urlopen(f"{url}/models", timeout=2).close()
                break
            except OSError:
                time.sleep(1)
        yield url
    finally:
        server.terminate()
        server.wait()


def answer(url: str, question: str, model: str) -> str:
    """Ask a served model through the OpenAI API."""
    body = {"model": model, "messages": [{"role": "user", "content": question}]}
    request = urllib.request.Request(
        f"{url}/chat/completions",
        json.dumps({**body, "temperature": 0, "max_tokens": ANSWER_TOKENS}).encode(),
        {"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request, timeout=300) as reply:
        said: Any = json.load(reply)
    return str(said["choices"][0]["message"]["content"])


def right(url: str, asked: Sequence[Asked], log: Path, model: str = "shoal") -> int:
    """Return the number of answers that contain an expected phrase, and log all of them."""
    found = 0
    with log.open("a", encoding="utf-8") as file:
        for question, wanted in asked:
            said = answer(url, question, model)
            is_right = any(each.lower() in said.lower() for each in wanted)
            found += is_right
            print(
                "+" if is_right else "-",
                question,
                "|",
                " ".join(said.split()),
                "|",
                wanted[0],
                file=file,
            )
    return found


def main() -> None:
    """Run the example once for each seed."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default=SMOLLM2)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--things", type=int, default=50, help="with four conversations on each")
    parser.add_argument("--directory", type=Path, help="where to keep everything; default: nowhere")
    parser.add_argument("--losses-only", action="store_true", help="ask no questions")
    given = parser.parse_args()
    for seed in given.seeds:
        with tempfile.TemporaryDirectory() as temporary:
            place = (given.directory or Path(temporary)) / f"seed{seed}"
            place.mkdir(parents=True)
            found = run(place, given.model, given.things, seed, asks=not given.losses_only)
            print(json.dumps({"seed": seed, **found}), flush=True)


def things(count: int) -> list[str]:
    """Return `count` different names."""
    more = [f"{kind} {tool}" for kind in KINDS for tool in TOOLS]
    return [*TOOLS, *more][:count]


def run(place: Path, model: str, count: int, seed: int, *, asks: bool) -> dict[str, object]:
    """Train and test one model, and return the results."""
    draw = random.Random(seed)
    tools = draw.sample(things(count), count)
    half = len(tools) // 2
    asked: list[Asked] = []
    tables = [place / "first.csv", place / "second.csv"]
    for table, known in zip(tables, (tools[:half], tools[half:]), strict=True):
        rows, questions = knowledge(known, draw)
        write_table(table, rows)
        asked += questions
    began = time.monotonic()
    used = train(place, model, tables, seed)
    took = time.monotonic() - began
    learned: dict[str, object] = {
        "held_out_loss": held_out([place / "chat" / "node0", place / "chat2"]),
        "minutes": round(took / 60, 1),
        "cpu_minutes": [round(each / 60, 1) for each in used],
    }
    if not asks:
        return learned
    asked = draw.sample(asked, min(ASKED_MAX, len(asked)))
    with served(place / "chat" / "node0", place / "serve.log", model) as url:
        facts = right(url, asked, place / "answers.txt")
        usual = [Asked(*each) for each in GENERAL.items()]
        general, before = (
            right(url, usual, place / "answers.txt", name) for name in ("shoal", UNTUNED)
        )
    return {
        "facts": f"{facts} of {len(asked)}",
        "general": f"{general} of {len(GENERAL)}",
        "general_before": f"{before} of {len(GENERAL)}",
        **learned,
    }


if __name__ == "__main__":
    main()
