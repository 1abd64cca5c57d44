"""Measure how well a chat model answers new wordings after three examples. Prints JSON lines.

    python -m benchmarks.few_shot [--seeds 0 1] [--model M] [--data FOLDER] [--system] [OPTIONS]

Each seed draws 15 intents of Banking77 and gives each an arbitrary answer, as in a small FAQ. One
node trains LoRA adapters on three queries per intent. Its best checkpoint then answers
ten test queries per intent greedily. With --system, each conversation begins with a system message
that lists all intents. --data is as in public.py, and further options go to shoal init.
"""

import argparse
import csv
import json
import random
import resource
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.federated.sources import fetch
from benchmarks.large_model import command
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.hub import local_model
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint

MODEL = "hub:HuggingFaceTB/SmolLM2-135M-Instruct"
DESKS = (
    "amber", "black", "blue", "bronze", "brown", "gold", "green", "grey",
    "orange", "pink", "purple", "red", "silver", "white", "yellow",
)  # fmt: skip
EXAMPLES, TESTS, WORDS_MAX = 3, 10, 15
BATCH, ANSWER_TOKENS = 30, 8
SYSTEM = "You work at a bank's help desk. Customers ask about these topics: {}."

# The messages of each prompt, and its answer.
Rows = list[tuple[list[dict[str, str]], str]]


def sample(folder: Path, seed: int, *, has_system: bool) -> tuple[Rows, Rows]:
    """Return the training and the test questions of a seed, with their answers."""
    draws, splits = random.Random(seed), []
    for name in ("train.csv", "test.csv"):
        splits.append(queries := defaultdict[str, list[str]](list))
        with (folder / name).open(encoding="utf-8", newline="") as file:
            for row in csv.DictReader(file):
                if len(row["text"].split()) <= WORDS_MAX:
                    queries[row["category"]].append(row["text"].strip())
    intents = draws.sample(sorted(splits[0]), len(DESKS))
    topics = ", ".join(sorted(splits[0])).replace("_", " ")
    system = [{"role": "system", "content": SYSTEM.format(topics)}] * has_system
    train, test = (
        [
            ([*system, {"role": "user", "content": query}], f"Please ask at the {desk} desk.")
            for intent, desk in zip(intents, DESKS, strict=True)
            for query in draws.sample(queries[intent], min(count, len(queries[intent])))
        ]
        for queries, count in zip(splits, (EXAMPLES, TESTS), strict=True)
    )
    return train, test


def train(rows: Rows, model: str, folder: Path, options: Sequence[str]) -> Path:
    """Train one node on these rows, and return the best checkpoint."""
    with (folder / "faq.jsonl").open("w", encoding="utf-8") as file:
        for prompt, answer in rows:
            messages = [*prompt, {"role": "assistant", "content": answer}]
            print(json.dumps({"messages": messages}), file=file)
    command(
        folder / "init.log", "init", folder / "mesh", "--nodes", 1, "--lora", "--model", model,
        "--data", folder / "faq.jsonl", "--port", free_ports(1)[0], *options,
    )  # fmt: skip
    command(folder / "run.log", "run", folder / "mesh/node0", "--until-done")
    return chosen_checkpoint(folder / "mesh/node0")


def accuracy(checkpoint: Path, model: str, rows: Rows) -> float:
    """Return the share of answers that are exactly right, computed without Shoal."""
    base = str(local_model(Path(model)))
    tokenizer: Any = AutoTokenizer.from_pretrained(base, padding_side="left")
    module = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    tuned, right = PeftModel.from_pretrained(module, checkpoint).merge_and_unload(), 0
    for first in range(0, len(rows), BATCH):
        prompts, wanted = zip(*rows[first : first + BATCH], strict=True)
        inputs = tokenizer.apply_chat_template(
            [*prompts],
            add_generation_prompt=True,
            padding=True,
            return_dict=True,
            return_tensors="pt",
        )
        output = tuned.generate(**inputs, max_new_tokens=ANSWER_TOKENS, do_sample=False)
        answers = tokenizer.batch_decode(output[:, inputs["input_ids"].shape[1] :])
        right += sum(map(str.startswith, answers, wanted))
    return right / len(rows)


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def main() -> None:
    """See the top of this file."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--data", type=Path, metavar="FOLDER")
    parser.add_argument("--system", action="store_true")
    arguments, options = parser.parse_known_args()
    for seed in arguments.seeds:
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            data, began = fetch("banking77", arguments.data, folder / "data"), _children_cpu_s()
            examples, test = sample(data, seed, has_system=arguments.system)
            checkpoint = train(examples, arguments.model, folder, options)
            result = {"seed": seed, "options": options, "best": int(checkpoint.name)}
            result |= {"system": arguments.system, "cpu_s": round(_children_cpu_s() - began)}
            right = accuracy(checkpoint, arguments.model, test)
            result |= {"questions": len(test), "accuracy": round(right, 3)}
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
