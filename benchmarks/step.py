"""The cost of a training step: python -m benchmarks.step, JSON lines.

    python -m benchmarks.step [--models demo 2M 10M] [--batch 8] [--steps 30] [--threads 1]
    python -m benchmarks.step --adapters MODEL [--steps 30]

The default optimiser and AdamW train two copies of each model on the same text in alternating
steps, so that other load slows both alike. Times are the median CPU time of a step over all
threads, in milliseconds. "demo" is the model of `make demo`; the others are in common_work.py.

With --adapters, a pretrained model (a directory or hub:NAME) is fine-tuned as after `shoal init
--lora`, on all layers and on the top layers alone. It is compared with a typical PEFT loop: all
layers, and eight conversations per batch padded to the longest, in float32 and also in bfloat16 if
the CPU has instructions for it. All train on the same questions and answers. Times are then means
per target token, once the activation cache is warm; "products" are a step's matrix products alone.
Where `train.int8` applies, all layers are also timed with it.

Exits with 1 if a step of the demo's model takes more than 1.5 times as long as with AdamW, or if
LoRA on the top layers is less than 3.5 times as fast as the PEFT loop in float32.
"""

import argparse
import itertools
import json
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.adapters import RANK, facts, layer_count, tuning
from benchmarks.common_work import BATCH, MODELS, SEQUENCE
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.node.settings.hub import local_model
from shoal.training.device import CPU, fastest_type
from shoal.training.lm.build import build_model
from shoal.training.lm.corpus import Corpus, load
from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.step_memory import is_float32_cpu
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.lora import last_layers
from shoal.training.models.config import IGNORE_INDEX, default_config
from shoal.training.optim.local_steps import LocalTrainer
from shoal.training.optim.schedule import Schedule
from shoal.training.optional import seam
from shoal.training.process import keep_memory, release_memory
from shoal.training.task import Cursor

DEMO = "demo"
LIMIT = 1.5
WARM_STEPS = 2
ADAPTERS_GOAL = 3.5
# The share of the layers, counted from the top, that get adapters.
TOP_SHARE = 0.27
# Few conversations, so that a few steps warm the activation cache.
CONVERSATIONS = 12


class Times(NamedTuple):
    """CPU milliseconds per target token."""

    step_ms: float
    products_ms: float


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


def usual_loop(model: Path, corpus: Corpus, dtype: torch.dtype) -> Iterator[int]:
    """Run a typical PEFT loop; yields the number of target tokens in each step."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    module: Any = AutoModelForCausalLM.from_pretrained(model, dtype=dtype)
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


class Products(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Sums the CPU seconds of the matrix products in a block, apart from those in attention."""

    seconds = 0.0

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run an operation, and time it if it is a product."""
        began = time.process_time()
        result = func(*args, **(kwargs or {}))
        if func.overloadpacket in (torch.ops.aten.mm, torch.ops.aten.addmm):
            self.seconds += time.process_time() - began
        return result


def time_shoal(
    model: Path, place: Path, *, last: int | None, steps: int, int8: bool = False
) -> tuple[Corpus, Times]:
    """Time the default steps of adapters on the `last` layers, or on all. Also returns the data."""
    text = facts()[0][:CONVERSATIONS]
    session = tuning(
        model, text, place, last=last, by_epochs=True, learning_rate=1e-3, fit_batch=True, int8=int8
    )
    trainer, corpus = session.trainer, session.data
    assert isinstance(corpus, Corpus)
    sampler = trainer.sampler
    # One epoch fills the activation cache.
    for _ in range(1 + len(corpus.train) // sampler.step_tokens):
        trainer.step(round=0, step=0, tokens=0)
    batches = [sampler.draw(Cursor(0, 0, step)) for step in range(steps)]
    trainer.sampler = sampler._replace(draw=lambda cursor: batches[cursor.step])
    products, seconds = Products(), 0.0  # type: ignore[no-untyped-call]
    for step in range(steps):
        began = time.process_time()
        trainer.step(round=0, step=step, tokens=0)
        seconds += time.process_time() - began
        with products:
            trainer.step(round=0, step=step, tokens=0)
    targets = sum(batch.targets for batch in batches)
    return corpus, Times(1e3 * seconds / targets, 1e3 * products.seconds / targets)


def time_peft(model: Path, corpus: Corpus, dtype: torch.dtype, *, steps: int) -> float:
    """Return the CPU milliseconds per target token of the usual loop."""
    loop = usual_loop(model, corpus, dtype)
    next(loop)
    began = time.process_time()
    targets = sum(itertools.islice(loop, steps))
    return 1e3 * (time.process_time() - began) / targets


def compare_adapters(model: Path, *, steps: int) -> dict[str, Any]:
    """Time adapters and the usual loop one after the other, so that only one model is in memory."""
    count = layer_count(model)
    last = len(last_layers(count, TOP_SHARE))
    with tempfile.TemporaryDirectory() as directory:
        corpus, whole = time_shoal(model, Path(directory), last=None, steps=steps)
        peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        release_memory()
        _, top = time_shoal(model, Path(directory), last=last, steps=steps)
        figures = {}
        if is_float32_cpu("cpu") and seam.has_int8():
            release_memory()
            _, in_int8 = time_shoal(model, Path(directory), last=None, steps=steps, int8=True)
            figures["all_layers_int8_ms"] = in_int8.step_ms
    figures |= {
        "all_layers_ms": whole.step_ms,
        "all_layers_products_ms": whole.products_ms,
        "all_layers_peak_gib": peak_bytes / 2**30,
        "top_layers_ms": top.step_ms,
        "top_layers_products_ms": top.products_ms,
    }
    for dtype in dict.fromkeys((torch.float32, fastest_type(CPU))):
        release_memory()
        name = str(dtype).removeprefix("torch.")
        figures[f"peft_{name}_ms"] = time_peft(model, corpus, dtype, steps=steps)
    return {"top_layers": f"{last} of {count}"} | {k: round(v, 2) for k, v in figures.items()}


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
        # As in a node's training process.
        keep_memory()
        model = local_model(options.adapters) or options.adapters
        found = compare_adapters(model, steps=options.steps)
        print(json.dumps({"model": options.adapters.name, **found}), flush=True)
        return int(found["peft_float32_ms"] < ADAPTERS_GOAL * found["top_layers_ms"])
    is_slow = False
    for name in options.models:
        found = compare(models[name], batch=options.batch, steps=options.steps)
        print(json.dumps({"model": name, "tokens": options.batch * SEQUENCE, **found}), flush=True)
        is_slow |= name == DEMO and found["ratio"] > LIMIT
    return int(is_slow)


if __name__ == "__main__":
    sys.exit(main())
