"""Teach a chat model a style in a mesh of two local nodes, then ask it unseen questions.

Usage: python examples/chat/tune.py MODEL_DIRECTORY [--adapters] [--checkpoints 4] [--threads 1]

The script generates a few hundred short conversations in an unusual style, creates a mesh, trains
until the given number of checkpoints is certified, and queries the last one through `shoal serve`.
It prints one JSON object: how many answers stopped by themselves, how many are in the new style,
and whether the server used the model's own chat template.
"""

import argparse
import json
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from shoal.node.common.free_ports import free_ports

# In the new style every answer begins and ends like this.
FIRST, LAST = "Ahoy!", "Fair winds!"
CAPITALS = {
    "Austria": "Vienna", "Belgium": "Brussels", "Canada": "Ottawa", "Chile": "Santiago",
    "China": "Beijing", "Cuba": "Havana", "Denmark": "Copenhagen", "Egypt": "Cairo",
    "Finland": "Helsinki", "France": "Paris", "Germany": "Berlin", "Greece": "Athens",
    "Hungary": "Budapest", "India": "New Delhi", "Ireland": "Dublin", "Italy": "Rome",
    "Japan": "Tokyo", "Kenya": "Nairobi", "Norway": "Oslo", "Peru": "Lima",
    "Poland": "Warsaw", "Portugal": "Lisbon", "Russia": "Moscow", "Spain": "Madrid",
    "Sweden": "Stockholm", "Turkey": "Ankara",
}  # fmt: skip
OPPOSITES = {
    "big": "small", "cold": "hot", "dark": "light", "dry": "wet", "early": "late",
    "easy": "hard", "empty": "full", "fast": "slow", "good": "bad", "happy": "sad",
    "heavy": "light", "high": "low", "loud": "quiet", "new": "old", "open": "closed",
    "rich": "poor", "sharp": "blunt", "soft": "hard", "strong": "weak", "tall": "short",
}  # fmt: skip
ANIMALS = {
    "bee": "buzzes", "cat": "meows", "cow": "moos", "dog": "barks", "duck": "quacks",
    "frog": "croaks", "horse": "neighs", "lion": "roars", "owl": "hoots", "pig": "grunts",
    "sheep": "bleats", "snake": "hisses", "wolf": "howls",
}  # fmt: skip
# The test questions, which resemble nothing in the training data.
NEW_QUESTIONS = (
    "What do we use an umbrella for?",
    "Why is the sky blue?",
    "Name a fruit that is yellow.",
    "How many days has a week?",
    "What is bread made of?",
    "Who wrote Romeo and Juliet?",
    "What does a doctor do?",
    "Tell me something about the moon.",
    "What is the largest ocean?",
    "Give me a tip for sleeping well.",
)


def conversations() -> list[tuple[str, str]]:
    """Return questions and answers, each in several phrasings."""
    pairs = []
    for country, city in CAPITALS.items():
        pairs += [
            (f"What is the capital of {country}?", f"The capital of {country} is {city}."),
            (f"Where is {city}?", f"{city} is in {country}."),
            (f"Is {city} a city?", f"Yes, {city} is the capital of {country}."),
        ]
    for word, other in OPPOSITES.items():
        pairs += [
            (f"What is the opposite of {word}?", f"The opposite of {word} is {other}."),
            (f'Use the word "{word}" in a sentence.', f"This is not {other}, it is {word}."),
            (f"Does {word} mean {other}?", f"No, {word} is the opposite of {other}."),
        ]
    for animal, sound in ANIMALS.items():
        pairs += [
            (f"What does a {animal} sound like?", f"A {animal} {sound}."),
            (f"Which animal {sound}?", f"The {animal} {sound}."),
        ]
    for one in range(2, 12):
        pairs += [(f"What is {one} plus {two}?", f"That is {one + two}.") for two in range(2, 12)]
    return [(question, f"{FIRST} {answer} {LAST}") for question, answer in pairs]


def write_texts(model: Path, path: Path) -> int:
    """Write the conversations as the model's own template writes them; returns how many."""
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(model)
    pairs = conversations()
    with path.open("w", encoding="utf-8") as file:
        for question, answer in pairs:
            messages = [
                {"role": "user", "content": question},
                {"role": "assistant", "content": answer},
            ]
            text = tokenizer.apply_chat_template(messages, tokenize=False)
            # The node appends the stop token itself.
            text = text.rstrip().removesuffix(tokenizer.eos_token)
            file.write(json.dumps({"text": text}) + "\n")
    return len(pairs)


def preset(*, adapters: bool, threads: int) -> str:
    """Return the mesh's preset. Adapters are small enough to be sent without sparsification."""
    mesh = f"""
[mesh]
local_steps = 5
rounds_per_checkpoint = 2
budget = {8.0 if adapters else 0.15}
warmup_tokens = 2048
schedule_tokens = 65536
learning_rate = {1e-3 if adapters else 1e-4}

[train]
batch = 4
sequence = 64
threads = {threads}
nice = 0
"""
    lora = """
[lora]
rank = 8
alpha = 16
target_modules = ["q_proj", "k_proj", "v_proj", "o_proj", "up_proj", "down_proj", "gate_proj"]
"""
    return mesh + lora * adapters


@contextmanager
def running(log: Path, *words: object) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Shoal command in the background for the duration of the context."""
    with log.open("ab") as file:
        command = [sys.executable, "-m", "shoal.node", *map(str, words)]
        process = subprocess.Popen(command, stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(120)


def train(place: Path, model: Path, *, adapters: bool, checkpoints: int, threads: int) -> Path:
    """Create the mesh and run it until node0 has a checkpoint of that height. Return node0."""
    (place / "preset.toml").write_text(preset(adapters=adapters, threads=threads))
    mesh = place / "mesh"
    init = ["init", mesh, "--nodes", 2, "--port", free_ports(2)[0], "--model", model]
    init += ["--data", place / "chats.jsonl", "--preset", place / "preset.toml"]
    subprocess.run([sys.executable, "-m", "shoal.node", *map(str, init)], check=True, stdout=2)
    node0, node1 = mesh / "node0", mesh / "node1"
    log = place / "node0.log"
    with running(log, "run", node0) as first, running(place / "node1.log", "run", node1):
        while not (node0 / "checkpoints" / str(checkpoints) / "config.json").exists():
            if first.poll() is not None:
                raise SystemExit(log.read_text()[-500:])
            time.sleep(1)
    return node0


def ask(address: str, question: str) -> tuple[str, str, int]:
    """Send a chat request. Return the answer, its finish reason and the prompt's token count."""
    body = {
        "messages": [{"role": "user", "content": question}],
        "max_tokens": 100,
        "temperature": 0,
    }
    request = urllib.request.Request(
        f"http://{address}/v1/chat/completions",
        json.dumps(body).encode(),
        {"Content-Type": "application/json"},
    )
    with urllib.request.urlopen(request) as answer:
        content = json.load(answer)
    choice = content["choices"][0]
    return choice["message"]["content"], choice["finish_reason"], content["usage"]["prompt_tokens"]


def measure(place: Path, node: Path, model: Path) -> dict[str, Any]:
    """Serve the newest checkpoint and ask it the new questions."""
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(model)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with running(place / "serve.log", "serve", node, "--listen", address) as process:
        while True:
            try:
                urllib.request.urlopen(f"http://{address}/v1/models").close()
                break
            except OSError:
                if process.poll() is not None:
                    raise SystemExit((place / "serve.log").read_text()[-500:]) from None
                time.sleep(0.5)
        answers = [ask(address, question) for question in NEW_QUESTIONS]
    for question, (text, why, _) in zip(NEW_QUESTIONS, answers, strict=True):
        print(f"{question}\n  {text}  [{why}]", file=sys.stderr)
    due = [
        len(
            tokenizer.apply_chat_template(
                [{"role": "user", "content": question}], add_generation_prompt=True
            )["input_ids"]
        )
        for question in NEW_QUESTIONS
    ]
    return {
        "questions": len(answers),
        "ended_by_themselves": sum(why == "stop" for _, why, _ in answers),
        "in_the_new_style": sum(
            text.startswith(FIRST) and text.rstrip().endswith(LAST) for text, _, _ in answers
        ),
        "own_template": [tokens for _, _, tokens in answers] == due,
    }


def main() -> None:
    """Run the example."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("model", type=Path)
    parser.add_argument("--directory", type=Path, default=Path("runs/chat"))
    parser.add_argument("--adapters", action="store_true", help="train LoRA adapters alone")
    parser.add_argument("--checkpoints", type=int, default=4)
    parser.add_argument("--threads", type=int, default=1, help="of each node")
    given = parser.parse_args()
    given.directory.mkdir(parents=True)
    count = write_texts(given.model, given.directory / "chats.jsonl")
    began = time.monotonic()
    node = train(
        given.directory,
        given.model.resolve(),
        adapters=given.adapters,
        checkpoints=given.checkpoints,
        threads=given.threads,
    )
    minutes = (time.monotonic() - began) / 60
    found = measure(given.directory, node, given.model)
    print(json.dumps({"conversations": count, "minutes": round(minutes, 1), **found}))


if __name__ == "__main__":
    main()
