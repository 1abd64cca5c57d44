"""The cost of a node at different model sizes, compared with a plain training loop.

    python -m benchmarks.sizes [--sizes 10M 28M 124M] [--lora MODEL_DIRECTORY]

For each size, a mesh of two nodes trains short rounds on this machine until it has certified three
checkpoints, and then a third node joins. Memory is the peak proportional set size (PSS) of a node's
two processes. A node's work per round besides training, and for a cut of four members with eight
deltas each, is measured separately in CPU time.

The plain loop is AdamW with the same model, batches and single thread. Prints one JSON line per
size. With --lora, the only line compares LoRA on a pretrained model with a plain PEFT loop in
bfloat16.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import torch

from shoal.aggregation.rules.clear import ClearRule, weigh
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.rule import Outcome, Roster
from shoal.aggregation.rules.senders import sparsify
from shoal.aggregation.weighting.contributions import first_conditions
from shoal.compression.codec import encode
from shoal.compression.residual import Residual
from shoal.compression.select import select
from shoal.gossip.delta import Delta, make_delta
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.relay.settled import SettledState
from shoal.node.common.free_ports import free_ports
from shoal.node.creation.measure import first_anchor
from shoal.node.identity.identity import Identity, verify
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel
from shoal.training.lora import USUAL_ADAPTERS

BATCH, SEQUENCE = 1, 64
STEPS_A_ROUND, ROUNDS_A_CHECKPOINT = 2, 2
CHECKPOINTS = 3
MEMBERS, DELTAS = 4, 8
# What such a mesh sends by default.
KEPT = MeshParameters().kept_per_chunk(MEMBERS)
POLL_S = 0.2
# Memory peaks only briefly, while the file of a pretrained model is mapped.
LOADING_POLL_S = 0.02
GIB = 1 << 30
# (width, layers, vocabulary); the last is GPT-2 small.
SIZES = {"10M": (320, 8, 256), "28M": (512, 9, 256), "124M": (768, 12, 50257)}
PRESET = f"""
[mesh]
local_steps = {STEPS_A_ROUND}
rounds_per_checkpoint = {ROUNDS_A_CHECKPOINT}
muon_scale = 0.0

[train]
batch = {BATCH}
sequence = {SEQUENCE}
threads = 1
"""


def config(size: str) -> dict[str, Any]:
    """A GPT-2 of that size."""
    width, layers, vocabulary = SIZES[size]
    return {
        "model_type": "gpt2",
        "architectures": ["GPT2LMHeadModel"],
        "vocab_size": vocabulary,
        "n_embd": width,
        "n_layer": layers,
        "n_head": width // 64,
        "n_positions": 1024,
        "bos_token_id": 0,
        "eos_token_id": 0,
    }


class Memory(threading.Thread):
    """Tracks the peak memory of a process and its children, which share pages."""

    def __init__(self, process: int, *, poll_s: float = POLL_S) -> None:
        super().__init__(daemon=True)
        self._poll_s = poll_s
        self._process, self._done = psutil.Process(process), threading.Event()
        self.peak = 0
        self.start()

    def run(self) -> None:
        """Poll until stopped."""
        while not self._done.wait(self._poll_s):
            try:
                family = [self._process, *self._process.children(recursive=True)]
                self.peak = max(self.peak, sum(each.memory_full_info().pss for each in family))
            except psutil.Error:
                continue

    def stop(self) -> float:
        """Return the peak in GiB."""
        self._done.set()
        self.join()
        return round(self.peak / GIB, 2)


def shoal(*words: object) -> bytes:
    """Run a Shoal command and return its output."""
    command = [sys.executable, "-m", "shoal.node", *map(str, words)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout


@contextmanager
def running(log: Path, *words: object) -> Iterator[subprocess.Popen[bytes]]:
    """A node, until the block ends."""
    with log.open("wb") as file:
        command = [sys.executable, "-m", "shoal.node", *map(str, words)]
        process = subprocess.Popen(command, stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(120)


def wait_for(path: Path, log: Path, process: subprocess.Popen[bytes]) -> None:
    """Wait until a file exists."""
    while not path.exists():
        if process.poll() is not None:
            raise SystemExit(log.read_text()[-2000:])
        time.sleep(POLL_S)


def mesh(size: str, place: Path) -> dict[str, Any]:
    """Train with two nodes, and have a third one join."""
    (place / "config.json").write_text(json.dumps(config(size)))
    (place / "preset.toml").write_text(PRESET)
    options = ["--model", place / "config.json", "--preset", place / "preset.toml"]
    shoal("init", place / "mesh", "--nodes", 2, "--port", free_ports(2)[0], *options)
    node0, node1 = (place / "mesh" / name for name in ("node0", "node1"))
    logs = [place / f"{name}.log" for name in ("node0", "node1", "node2")]
    with running(logs[0], "run", node0) as first, running(logs[1], "run", node1):
        memory = Memory(first.pid)
        last = node0 / "checkpoints" / str(CHECKPOINTS) / "checkpoint.json"
        wait_for(last, logs[0], first)
        peak = memory.stop()
        status = json.loads(shoal("status", node0, "--json"))
        line = shoal("invite", node0).decode().splitlines()[0]
        began = time.monotonic()
        join = ["join", "--token", line, "--dir", place / "node2", "--preset", options[-1]]
        with running(logs[2], *join) as third:
            while b'"round.published"' not in logs[2].read_bytes():
                if third.poll() is not None:
                    raise SystemExit(logs[2].read_text()[-2000:])
                time.sleep(POLL_S)
            joined = time.monotonic() - began
    (run,) = (node0 / "runs").glob("*.jsonl")
    rows = [json.loads(line) for line in run.read_text().splitlines()]
    files = [path for path in newest_checkpoint(node0).rglob("*") if path.is_file()]
    log = logs[0].read_text()
    return {
        "peak_gib": peak,
        "loop_lag_s": round(status["event_loop"]["lag_max_ms"] / 1000, 2),
        "delta_mb": round(
            max(row.get("delta_bytes", 0) for row in rows if "steps" in row) / 1e6, 2
        ),
        "checkpoint_mb": round(sum(path.stat().st_size for path in files) / 1e6),
        "join_s": round(joined, 1),
        "missed": log.count("candidate.failed") + log.count("candidate.unchecked"),
    }


def signed(key: Identity, number: int, frame: bytes) -> Delta:
    """A member's delta."""
    return make_delta(
        frame,
        mesh_id=bytes(32),
        sender=key.node_id,
        sequence=number,
        height=0,
        steps=STEPS_A_ROUND,
        tokens=STEPS_A_ROUND * SEQUENCE,
        sign=key.sign,
    )


def own_round(size: str, place: Path) -> dict[str, Any]:
    """Do what follows a round of training: residual, delta, live anchor, next starting point."""
    anchor = first_anchor(LanguageModel(build_model(config(size), 0)))
    schema, key = anchor.schema, Identity.create(place / "own.key")
    kept = MeshParameters().kept_per_chunk(2)
    conditions = first_conditions(
        [(key.node_id, 1000, 1000)], schema, kept_per_chunk=kept, alpha=1.0
    )
    index = DeltaIndex(bytes(32), SettledState.genesis(conditions, staleness=2))
    trained = torch.randn(schema.layout.total).mul_(1e-4)
    residual, start = Residual(torch.zeros_like(trained), 0.95), torch.zeros_like(trained)
    seconds = []
    for number in range(1, 5):
        began = time.process_time()
        residual.absorb(trained)
        sparse = sparsify(residual, conditions, schema.layout, STEPS_A_ROUND)
        residual.error.norm()
        delta = signed(key, number, encode(sparse))
        opened = weigh(delta, index, schema, sparse)
        anchor.apply(opened.sparse, opened.increments)
        anchor.write_start(start, residual.error, MeshParameters().start_share)
        seconds.append(time.process_time() - began)
    return {"own_round_s": round(min(seconds), 2)}


def cut(size: str, place: Path) -> dict[str, Any]:
    """Time a validator's work for a cut: the conditions, then the anchor."""
    anchor = first_anchor(LanguageModel(build_model(config(size), 0)))
    schema = anchor.schema
    keys = [Identity.create(place / f"{number}.key") for number in range(MEMBERS)]
    members = sorted((key.node_id, 1000, 1000) for key in keys)
    conditions = first_conditions(members, schema, kept_per_chunk=KEPT, alpha=1.0)
    base = DeltaIndex(bytes(32), SettledState.genesis(conditions, staleness=2))
    draws = torch.Generator().manual_seed(0)
    frames = []
    for _ in range(DELTAS):
        error = torch.randn(schema.layout.total, generator=draws).mul_(1e-4)
        frames.append(encode(select(error, schema.layout, KEPT)))
    deltas = [
        signed(key, number + 1, frames[(place + number) % DELTAS])
        for place, key in enumerate(keys)
        for number in range(DELTAS)
    ]
    rule = ClearRule(schema, verify, sampled=True)
    began = time.process_time()
    next_conditions = rule.conditions_after(base, deltas, Roster(MeshParameters(), members))
    conditions_done = time.process_time()
    Outcome.of(base, anchor, deltas, next_conditions, rule.read_initial)
    seconds = round(conditions_done - began, 2), round(time.process_time() - conditions_done, 2)
    return {"cut_conditions_s": seconds[0], "cut_anchor_s": seconds[1]}


PLAIN = """
import json, sys, time, torch
torch.set_num_threads(1)
from shoal.training.lm.build import build_model
model = build_model(json.loads(sys.argv[1]), 0)
optimiser = torch.optim.AdamW(model.parameters(), fused=True)
tokens = torch.randint(0, 256, ({batch}, {sequence} + 1))
for step in range(6):
    began = time.perf_counter()
    loss = torch.nn.functional.cross_entropy(
        model(tokens[:, :-1], use_cache=False).logits.flatten(0, 1), tokens[:, 1:].flatten())
    loss.backward()
    optimiser.step()
    optimiser.zero_grad()
print(time.perf_counter() - began)
"""


def plain(size: str) -> dict[str, Any]:
    """The same model without Shoal."""
    program = PLAIN.format(batch=BATCH, sequence=SEQUENCE)
    command = [sys.executable, "-c", program, json.dumps(config(size))]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    memory = Memory(process.pid)
    output, _ = process.communicate()
    return {"plain_gib": memory.stop(), "plain_step_s": round(float(output), 3)}


PLAIN_ADAPTERS = """
import sys, torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM
torch.set_num_threads(1)
model = AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype=torch.bfloat16)
model = get_peft_model(model, LoraConfig(r={rank}, target_modules="all-linear"))
optimiser = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad])
tokens = torch.randint(0, 256, ({batch}, {sequence}))
for step in range(6):
    model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
    optimiser.step()
    optimiser.zero_grad()
"""


def adapters(model: Path, place: Path) -> dict[str, Any]:
    """The memory of a node that trains adapters, and of a plain loop."""
    program = PLAIN_ADAPTERS.format(rank=USUAL_ADAPTERS["rank"], batch=BATCH, sequence=SEQUENCE)
    with subprocess.Popen([sys.executable, "-c", program, model]) as process:
        memory = Memory(process.pid, poll_s=LOADING_POLL_S)
        if process.wait():
            raise SystemExit("the plain loop failed")
        plain_gib = memory.stop()
    (place / "preset.toml").write_text(PRESET.replace("muon_scale = 0.0", ""))
    options = ["--lora", "--model", model, "--preset", place / "preset.toml"]
    shoal("init", place / "mesh", "--nodes", 1, "--port", free_ports(1)[0], *options)
    node, log = place / "mesh" / "node0", place / "node0.log"
    with running(log, "run", node) as process:
        memory = Memory(process.pid, poll_s=LOADING_POLL_S)
        wait_for(node / "checkpoints" / str(CHECKPOINTS) / "checkpoint.json", log, process)
        return {"lora": model.name, "peak_gib": memory.stop(), "plain_gib": plain_gib}


def main() -> None:
    """Print one line for each size."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--sizes", nargs="+", default=[*SIZES], choices=[*SIZES])
    parser.add_argument(
        "--lora", type=Path, metavar="DIR", help="a pretrained model to fine-tune with LoRA"
    )
    options = parser.parse_args()
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    # One thread, as in a node. Two memory-bound threads take more CPU time.
    torch.set_num_threads(1)
    if options.lora is not None:
        with tempfile.TemporaryDirectory() as directory:
            print(json.dumps(adapters(options.lora.resolve(), Path(directory))), flush=True)
        return
    for size in options.sizes:
        with tempfile.TemporaryDirectory() as directory:
            place = Path(directory)
            found = {"size": size, **plain(size), **mesh(size, place)}
            # Otherwise the system writes gigabytes to disk during the next measurements.
            os.sync()
            found |= own_round(size, place) | cut(size, place)
        print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main()
