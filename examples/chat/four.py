"""Train one adapter on four nodes with different tasks, and compare it with each node alone.

Usage: python examples/chat/four.py MODEL_DIRECTORY [--seeds 0 1 2] [--steps 30]

The nodes have generated conversations about sums, dates, a shop's style, and invented words. For
each seed, a mesh trains for the given steps per node, and so does each node alone, with the same
model and settings. All models then answer unseen questions from the four tasks. An answer is
correct if greedy decoding gives every token of it. The output is one JSON line per seed.
"""

import argparse
import json
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch

from shoal.node.common.free_ports import free_ports
from shoal.node.daemon.daemon import worker_configuration
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from shoal.node.storage.genesis import load_genesis
from shoal.serving.open_model import open_model
from shoal.training.data.documents import FileDocuments
from shoal.training.lm.encoding import TARGET, DocumentEncoder, Marks
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.tokenizer import Tokens
from shoal.training.models.weights_file import read_weights

KINDS = ("sums", "dates", "shop", "words")
STEPS_A_ROUND = 5
ROUNDS_A_CHECKPOINT = 2
QUESTIONS = 20
MONTHS = (
    "January", "February", "March", "April", "May", "June", "July", "August", "September",
    "October", "November", "December",
)  # fmt: skip
GOODS = ("rope", "soap", "tea", "lamps", "boots", "honey", "paint", "nails", "flour", "candles")
ASKS = ("Do you have {}?", "Can I buy {} here?", "I need {}.", "Where do I find {}?")
# Made-up words and what they mean.
WORDS = {
    "blorf": "a small boat", "quindle": "to mend a net", "tavish": "very calm",
    "morrit": "a red kite", "sprale": "to sing at dawn", "velk": "deep snow",
    "ostrel": "a blue lantern", "fenk": "old bread",
}  # fmt: skip
PHRASES = (
    "What does {} mean?", "What is the meaning of {}?", "Explain the word {}.", "Define {}.",
    "Do you know the word {}?", "What is {}?", "{}: what is that?", "Tell me what {} means.",
    "I read the word {}.", "Somebody said {}.", "How would you explain {}?", "Translate {}.",
    "What do people call {}?", "Have you heard of {}?", "{}, please.",
)  # fmt: skip
PRESET = f"""
[mesh]
local_steps = {STEPS_A_ROUND}
rounds_per_checkpoint = {ROUNDS_A_CHECKPOINT}
budget = 8.0
warmup_tokens = 4096
schedule_tokens = 262144
learning_rate = 2e-3

[train]
batch = 4
sequence = 64
threads = 1
nice = 0

[lora]
rank = 8
alpha = 16
target_modules = ["q_proj", "k_proj", "v_proj", "o_proj", "up_proj", "down_proj", "gate_proj"]
"""


def conversations(kind: str, chance: random.Random) -> Iterator[tuple[str, str]]:
    """Yield questions and answers of one kind, without end."""
    while True:
        if kind == "sums":
            one, two = chance.randint(1, 30), chance.randint(1, 30)
            yield f"{one} + {two}", f"{one} + {two} = {one + two}"
        elif kind == "dates":
            day, month = chance.randint(1, 28), chance.randint(1, 12)
            year = chance.randint(1950, 2030)
            yield f"{day} {MONTHS[month - 1]} {year}", f"{year}-{month:02d}-{day:02d}"
        elif kind == "shop":
            what, count = chance.choice(GOODS), chance.randint(2, 9)
            asked = chance.choice(ASKS).format(f"{count} {what}")
            yield asked, f"Ahoy! {count} {what}, right away. Fair winds!"
        else:
            word = chance.choice([*WORDS])
            yield chance.choice(PHRASES).format(word), f"{word}: {WORDS[word]}"


def write_data(place: Path, seed: int) -> None:
    """Write each node's conversations, and questions of the same kind that are in none of them."""
    for number, kind in enumerate(KINDS):
        chance = random.Random(f"{kind} {seed}")
        pairs = conversations(kind, chance)
        found: dict[tuple[str, str], None] = {}
        # Use equally many per task, since a member's weight is proportional to its data.
        while len(found) < len(WORDS) * len(PHRASES):
            found[next(pairs)] = None
        questions = [*found]
        chance.shuffle(questions)
        parts = {"test": questions[:QUESTIONS], "train": questions[QUESTIONS:]}
        for name, part in parts.items():
            rows = (
                # Without a system message the model's template writes a long one of its own.
                json.dumps({"system": "Be brief.", "prompt": asked, "completion": said})
                for asked, said in part
            )
            (place / f"{name}{number}.jsonl").write_text("\n".join(rows) + "\n")


def shoal(*words: object, check: bool = True) -> bytes:
    """Run a Shoal command and return its output. With `check`, it must succeed."""
    command = [sys.executable, "-m", "shoal.node", *map(str, words)]
    errors = None if check else subprocess.DEVNULL
    return subprocess.run(command, check=check, stdout=subprocess.PIPE, stderr=errors).stdout


def finished(nodes: list[Path]) -> list[dict[str, Any]]:
    """Return each node's status once all have trained and no delta waits for a checkpoint."""
    told = []
    for node in nodes:
        # Nothing is printed while a node starts.
        status = json.loads(shoal("status", node, "--json", check=False) or "{}")
        if not status or status["training"]["state"] != "finished":
            return []
        if status["gossip"]["pending_deltas"]:
            return []
        told.append(status)
    return told


def train_together(place: Path, model: Path, seed: int, steps: int) -> tuple[Path, list[int]]:
    """Run the mesh to its last round. Return the final checkpoint and the bytes sent per node."""
    mesh = place / "mesh"
    (place / "preset.toml").write_text(PRESET)
    options = {
        "--port": free_ports(len(KINDS))[0],
        "--model": model,
        "--data": place / "train{index}.jsonl",
        "--seed": 100 * seed,
        "--preset": place / "preset.toml",
        "--set": f"train.max_rounds={steps // STEPS_A_ROUND}",
    }
    shoal("init", mesh, *(word for option in options.items() for word in option))
    nodes = [mesh / f"node{number}" for number in range(len(KINDS))]
    running = []
    for node in nodes:
        with (mesh / f"{node.name}.log").open("wb") as log:
            command = [sys.executable, "-m", "shoal.node", "run", str(node)]
            running.append(subprocess.Popen(command, stdout=log, stderr=log))
    try:
        while not (told := finished(nodes)):
            if any(process.poll() is not None for process in running):
                raise SystemExit((mesh / "node0.log").read_text()[-1000:])
            time.sleep(5)
    finally:
        for process in running:
            process.send_signal(signal.SIGINT)
        for process in running:
            process.wait(120)
    return newest_checkpoint(nodes[0]), [sum(status["sent_bytes"].values()) for status in told]


def train_alone(place: Path, steps: int) -> list[Path]:
    """Train each node's model without the others, two at a time; returns their weights."""
    genesis, anchor, _ = load_genesis(place / "mesh" / "node0" / "genesis")
    start = place / "start.f32"
    anchor.to_weights().numpy().astype("<f4").tofile(start)

    def train(number: int) -> Path:
        settings = load_settings(place / "mesh" / f"node{number}")
        saved = place / f"alone{number}.f32"
        run = {
            **worker_configuration(settings, genesis),
            "weights": str(start),
            "steps": steps,
            "local_steps": STEPS_A_ROUND,
            "tokens_per_step": len(KINDS) * settings.train.batch * settings.train.sequence,
            "save": str(saved),
        }
        del run["token_cache"]
        command = [sys.executable, "-m", "shoal.training.solo"]
        text = json.dumps({KINDS[number]: run}).encode()
        subprocess.run(command, check=True, input=text, stdout=subprocess.DEVNULL)
        return saved

    with ThreadPoolExecutor(2) as pool:
        return [start, *pool.map(train, range(len(KINDS)))]


def answer(place: Path, checkpoint: Path, model: Path, alone: list[Path]) -> dict[str, Any]:
    """Return the accuracy by task of the mesh's model, the base model and each node's model."""
    flat, tokenizer = open_model(checkpoint, model)
    encoder = DocumentEncoder(tokenizer)
    weights = {"mesh": flat.flat.clone()}
    for name, path in zip(("start", *KINDS), alone, strict=True):
        weights[name] = read_weights(path, flat)
    shares: dict[str, Any] = {}
    for name, each in weights.items():
        shares[name] = {}
        with flat.holding(each), torch.no_grad():
            for number, kind in enumerate(KINDS):
                documents = [*FileDocuments(place / f"test{number}.jsonl")]
                right = [_is_right(flat, *found) for found in encoder.encode(documents)]
                shares[name][kind] = round(sum(right) / len(right), 3)
        shares[name]["all"] = round(sum(shares[name].values()) / len(KINDS), 3)
    return shares


def _is_right(model: LanguageModel, tokens: Tokens, marks: Marks) -> bool:
    """Whether greedy decoding produces the whole answer."""
    shown = torch.from_numpy(tokens.astype("int64"))
    said = model.module(input_ids=shown[None, :-1], use_cache=False).logits[0].argmax(-1)
    learned = torch.from_numpy(marks[1:] & TARGET).bool()
    return bool((said == shown[1:])[learned].all())


def main() -> None:
    """Print one line for each seed."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("model", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0])
    parser.add_argument("--steps", type=int, default=30)
    options = parser.parse_args()
    for seed in options.seeds:
        began = time.monotonic()
        with tempfile.TemporaryDirectory() as directory:
            place = Path(directory)
            write_data(place, seed)
            checkpoint, sent = train_together(place, options.model, seed, options.steps)
            alone = train_alone(place, options.steps)
            right = answer(place, checkpoint, options.model, alone)
        minutes = round((time.monotonic() - began) / 60, 1)
        facts = {"seed": seed, "steps": options.steps, "minutes": minutes}
        print(json.dumps({**facts, "sent_bytes": sent, "right": right}), flush=True)


if __name__ == "__main__":
    main()
