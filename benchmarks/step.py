"""The cost of a training step: python -m benchmarks.step, JSON lines.

    python -m benchmarks.step [--models demo 2M 10M] [--batch 8] [--steps 30] [--threads 1]
    python -m benchmarks.step --adapters MODEL [--steps 30]

The default optimiser and AdamW train two copies of each model on the same text in alternating
steps, so that other load slows both alike. Times are the median CPU time of a step over all
threads, in milliseconds. "demo" is the model of `make demo`; the others are in common_work.py.

With --adapters, a pretrained model is fine-tuned as after `shoal init --lora` and compared with a
typical PEFT loop: all layers, and eight conversations per batch padded to the longest. Both train
on the same questions and answers. Times are then per target token, once the activation cache is
warm.

Exits with 1 if a step of the demo's model takes more than 1.5 times as long as with AdamW, or if
LoRA training is less than 3.5 times as fast as the PEFT loop.
"""

import argparse
import itertools
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence

from benchmarks.adapters import RANK, facts, layer_count, tuning
from benchmarks.common_work import BATCH, MODELS, SEQUENCE
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.training.lm.build import build_model
from shoal.training.lm.corpus import Corpus, load
from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.packing import Packed
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.lora import last_layers
from shoal.training.models.config import IGNORE_INDEX, default_config
from shoal.training.optim.local_steps import LocalTrainer
from shoal.training.optim.schedule import Schedule
from shoal.training.task import Cursor

DEMO = "demo"
LIMIT = 1.5
WARM_STEPS = 2
ADAPTERS_GOAL = 3.5
# The share of the layers, counted from the top, that get adapters.
TOP_SHARE = 0.27
# Few conversations, so that a few steps warm the activation cache. The batch size is that for a
# small dataset (lm/workload.py).
CONVERSATIONS, SEEING_STEPS, SHORT_BATCH = 12, 8, 2


def compare(config: dict[str, Any], *, batch: int, steps: int) -> dict[str, float]:
    """Time steps of both optimisers in turns."""
    mesh = MeshParameters()
    corpus = load("builtin:0/4", ByteTokenizer())
    schedule = Schedule(learning_rate=mesh.learning_rate, warmup_tokens=0, schedule_tokens=1 << 50)
    trainers = {
        name: LocalTrainer(
            LanguageModel(build_model(config, seed=0)),
            corpus.sampler(batch, SEQUENCE),
            schedule,
            weight_decay=0.1,
            muon_scale=muon_scale,
            seed=0,
        )
        for name, muon_scale in (("default", mesh.muon_scale), ("adamw", 0.0))
    }
    took: dict[str, list[float]] = {name: [] for name in trainers}
    for step in range(WARM_STEPS + steps):
        for name, trainer in trainers.items():
            began = time.process_time()
            trainer.step(round=0, step=step, tokens=0)
            took[name].append(time.process_time() - began)
    default, adamw = (1e3 * statistics.median(times[WARM_STEPS:]) for times in took.values())
    return {
        "default_ms": round(default, 1),
        "adamw_ms": round(adamw, 1),
        "ratio": round(default / adamw, 2),
    }


def usual_loop(model: Path, corpus: Corpus) -> Iterator[int]:
    """Run a typical PEFT loop; yields the number of target tokens in each step."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    module: Any = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    module = get_peft_model(module, LoraConfig(r=RANK, target_modules="all-linear"))
    trained = [each for each in module.parameters() if each.requires_grad]
    optimiser = torch.optim.AdamW(trained, lr=1e-3)
    assert corpus.marks is not None, "conversations have marks"
    begins = np.flatnonzero(corpus.marks[0] & FIRST)[1:]
    tokens = [torch.from_numpy(each.astype(np.int64)) for each in np.split(corpus.train, begins)]
    learned = [torch.from_numpy(each == TARGET) for each in np.split(corpus.marks[0], begins)]
    draws = np.random.default_rng(0)
    while True:
        chosen = draws.choice(len(tokens), BATCH, replace=False)
        input_ids = pad_sequence([tokens[each] for each in chosen], batch_first=True)
        is_target = pad_sequence([learned[each] for each in chosen], batch_first=True)
        labels = torch.where(is_target, input_ids, IGNORE_INDEX)
        module(input_ids=input_ids, labels=labels, use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimiser.step()
        optimiser.zero_grad()
        yield int(is_target.sum())


def compare_adapters(model: Path, *, steps: int) -> dict[str, Any]:
    """Time steps of adapters and of the usual loop in turns."""
    count = layer_count(model)
    last = len(last_layers(count, TOP_SHARE))
    with tempfile.TemporaryDirectory() as directory:
        place = Path(directory)
        text = facts()[0][:CONVERSATIONS]
        session = tuning(model, text, place, last=last, learning_rate=1e-3, batch=SHORT_BATCH)
        corpus = session.workload.read(str(place / "train.jsonl"))
    assert isinstance(corpus, Corpus)

    def shoal() -> Iterator[int]:
        for step in itertools.count():
            found = corpus.batch(Cursor(0, 0, step), batch=SHORT_BATCH, sequence=SEQUENCE)
            assert isinstance(found, Packed)
            session.trainer.step(round=0, step=step, tokens=0)
            yield found.targets

    loops = {"shoal": shoal(), "peft": usual_loop(model, corpus)}
    for _ in range(SEEING_STEPS):
        next(loops["shoal"])
    next(loops["peft"])
    took: dict[str, list[float]] = {name: [] for name in loops}
    for _ in range(steps):
        for name, loop in loops.items():
            began = time.process_time()
            learned = next(loop)
            took[name].append((time.process_time() - began) / learned)
    shoal_s, peft_s = (statistics.median(times) for times in took.values())
    return {
        "model": model.name,
        "layers": f"{last} of {count}",
        "shoal_ms": round(1e3 * shoal_s, 2),
        "peft_ms": round(1e3 * peft_s, 2),
        "ratio": round(peft_s / shoal_s, 2),
    }


def main() -> int:
    """Print one line per model; 1 when the demo's is slower than the limit."""
    models = {DEMO: default_config(), **MODELS}
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--models", nargs="+", choices=models, default=[DEMO, "2M"])
    parser.add_argument("--batch", type=int, default=BATCH, help="sequences of 128 tokens per step")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--adapters", type=Path, metavar="MODEL", help="a pretrained model")
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    if options.adapters is not None:
        found = compare_adapters(options.adapters, steps=options.steps)
        print(json.dumps(found), flush=True)
        return int(found["ratio"] < ADAPTERS_GOAL)
    is_slow = False
    for name in options.models:
        found = compare(models[name], batch=options.batch, steps=options.steps)
        print(json.dumps({"model": name, "tokens": options.batch * SEQUENCE, **found}), flush=True)
        is_slow |= name == DEMO and found["ratio"] > LIMIT
    return int(is_slow)


if __name__ == "__main__":
    sys.exit(main())
