"""Overhead of federating a plain PyTorch training loop that fine-tunes distilgpt2.

    python -m benchmarks.own_program [--systems alone shoal hivemind flower] [--steps 200]
        [--local-steps 100]

own_programs/ has the original program and a version for each system. Two members run it at once,
each with one thread, its own text, and a network namespace that counts the bytes it sends
(network.py). One line per system reports the number of new lines of code, the seconds per step
including everything between steps, the bytes sent, and the held-out loss: of the shared model if
there is one, else the mean of both members'. rivals/install.sh installs the other systems.

A machine's speed drifts between runs by more than a system's overhead. `of_a_step_alone` therefore
normalises each run by itself: its wall time is divided by the CPU time of the program's forward,
backward and optimiser steps, and the result by the same ratio for the program alone. With one core
per member, the cost of nodes, servers and exchanges is in the wall time but not in that CPU time.
"""

import argparse
import difflib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import psutil
import torch

from benchmarks.network import Star, enter
from benchmarks.own_programs.work import BATCH, MEMBERS, SEQUENCE, text_name
from benchmarks.rivals.places import MESH_PORT, RIVALS
from benchmarks.systems import SystemFailed, launch, start_flower
from shoal.node.settings.hub import local_model
from shoal.node.storage.checkpoint_heights import checkpoint_directories

MODEL = "hub:distilbert/distilgpt2"
HERE = Path(__file__).parent / "own_programs"
PROGRAMS = {
    "alone": "alone",
    "shoal": "with_shoal",
    "hivemind": "with_hivemind",
    "flower": "flower_app/with_flower",
}
TEXT_TOKENS = 100_000
MEASURED = 32
POLL_S = 0.5
LONGEST_S = 1800.0
LOG_SHOWN = 2000


def prepare(directory: Path, base: Path, steps: int, local_steps: int) -> None:
    """Write the model, each member's text and the held-out text."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from shoal.training.data.builtin_text import named_documents

    (directory / "work.json").write_text(json.dumps({"steps": steps, "local_steps": local_steps}))
    AutoModelForCausalLM.from_pretrained(base).save_pretrained(directory / "model")
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokens: list[int] = []
    for _, text in named_documents():
        tokens += tokenizer(text, verbose=False)["input_ids"]
        if len(tokens) >= (MEMBERS + 1) * TEXT_TOKENS:
            break
    for index, part in enumerate(np.array_split(np.array(tokens, np.uint16), MEMBERS + 1)):
        part.tofile(directory / text_name(index))


def new_lines(system: str) -> int:
    """Count the lines that the author has to add or change, ignoring indentation."""

    def lines(name: str) -> list[str]:
        # The module docstring does not count.
        code = (HERE / f"{name}.py").read_text().split('"""', 2)[-1]
        return [line.strip() for line in code.splitlines() if line.strip()]

    compared = difflib.ndiff(lines(PROGRAMS["alone"]), lines(PROGRAMS[system]))
    return sum(line.startswith("+ ") for line in compared)


def run(system: str, directory: Path, star: Star, steps: int) -> list[Path]:
    """Run both members' programs to completion and return the resulting models.

    Raises SystemFailed.
    """
    models = [directory / f"member{index}" / "model" for index in range(MEMBERS)]
    if system == "flower":
        models = [directory / f"member{MEMBERS}" / "model"]
        config = {"work": f'"{directory}"'}
        processes = start_flower(HERE / "flower_app", config, star, MEMBERS, directory)
    else:
        processes = _start_nodes(directory, star) if system == "shoal" else []
        python = RIVALS / "hivemind" / "bin" / "python" if system == "hivemind" else sys.executable
        command = [str(python), "-m", f"benchmarks.own_programs.{PROGRAMS[system]}", str(directory)]
        processes += [
            launch(star, index, [*command, str(index)], directory / f"program{index}.log")
            for index in range(MEMBERS)
        ]
    _wait(lambda: all(each.exists() for each in models), processes)
    if system == "shoal":
        _wait(lambda: bool(_certified(directory, steps)), processes)
        models = _certified(directory, steps)
    for each in processes:
        if each.poll() is None:
            for process in [*psutil.Process(each.pid).children(recursive=True), each]:
                with suppress(psutil.NoSuchProcess):
                    process.kill()  # type: ignore[attr-defined]
            each.wait()
    return models


def _certified(directory: Path, steps: int) -> list[Path]:
    """The checkpoint with all steps of all members, once it is there."""
    return [
        each
        for each in checkpoint_directories(directory / "mesh" / "node0").values()
        if json.loads((each / "checkpoint.json").read_text())["tokens"] == MEMBERS * steps * BATCH
    ]


def _start_nodes(directory: Path, star: Star) -> list[subprocess.Popen[bytes]]:
    import shoal

    settings = json.loads((directory / "work.json").read_text())
    from transformers import AutoModelForCausalLM

    nodes = shoal.create_mesh(
        directory / "mesh",
        AutoModelForCausalLM.from_pretrained(directory / "model"),
        nodes=MEMBERS,
        host="10.88.{index}.1",
        port=MESH_PORT,
        strategy="delta-log",
        local_steps=settings["local_steps"],
    )
    command = [sys.executable, "-m", "shoal.node", "run"]
    return [
        launch(star, index, [*command, str(node)], directory / f"node{index}.log")
        for index, node in enumerate(nodes)
    ]


def _wait(is_done: Callable[[], bool], processes: Sequence[subprocess.Popen[bytes]]) -> None:
    deadline = time.monotonic() + LONGEST_S
    while not is_done():
        failed = [each.args for each in processes if each.poll() not in (None, 0)]
        if failed or time.monotonic() > deadline:
            raise SystemFailed(f"failed: {failed}" if failed else f"took over {LONGEST_S:.0f} s")
        time.sleep(POLL_S)


def loss(directory: Path, models: Sequence[Path]) -> float:
    """Return the models' mean loss on the held-out text, in nats per token."""
    from transformers import AutoModelForCausalLM

    text = np.fromfile(directory / text_name(MEMBERS), np.uint16).astype(np.int64)
    starts = np.linspace(0, len(text) - SEQUENCE, MEASURED).astype(int)
    batch = torch.from_numpy(text[starts[:, None] + np.arange(SEQUENCE)])
    found = []
    for each in models:
        # In evaluation mode, as transformers loads them.
        model: Any = AutoModelForCausalLM.from_pretrained(each, dtype=torch.float32)
        with torch.no_grad():
            found.append(float(model(input_ids=batch, labels=batch).loss))
    return fmean(found)


def measure(system: str, base: Path, steps: int, local_steps: int) -> dict[str, Any]:
    """Run one system; returns its line."""
    with tempfile.TemporaryDirectory(prefix="shoal-benchmark-") as scratch:
        directory = Path(scratch)
        prepare(directory, base, steps, local_steps)
        with Star(MEMBERS + 1) as star:
            try:
                models = run(system, directory, star, steps)
            except SystemFailed as error:
                for log in sorted(directory.glob("*.log")):
                    error.add_note(f"{log.name}: {log.read_text()[-LOG_SHOWN:]}")
                raise
            sent = [star.sent_bytes(index) for index in range(MEMBERS + 1)]
        clocks = [np.loadtxt(directory / f"member{index}" / "times") for index in range(MEMBERS)]
        took_s = fmean(each[-1, 0] - each[0, 0] for each in clocks)
        own_s = fmean(each[:, 1].sum() for each in clocks)
        return {
            "benchmark": "own_program",
            "system": system,
            "new_lines": new_lines(system),
            "seconds_a_step": round(took_s / steps, 3),
            "of_its_own_work": round(took_s / own_s, 4),
            "sent_mb": round(sum(sent) / 1e6, 1),
            "loss": round(loss(directory, models), 4),
            "loss_before": round(loss(directory, [directory / "model"]), 4),
            "steps": steps,
        }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--systems", nargs="+", choices=list(PROGRAMS), default=list(PROGRAMS))
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--local-steps", type=int, default=100)
    args = parser.parse_args()
    base = local_model(Path(MODEL))
    assert base is not None, "it has a name"
    # The members' network cannot reach the Hugging Face Hub.
    os.environ["HF_HUB_OFFLINE"] = "1"
    enter("benchmarks.own_program")
    costs = {}
    for system in args.systems:
        line = measure(system, base, args.steps, args.local_steps)
        costs[system] = line["of_its_own_work"]
        if "alone" in costs:
            line["of_a_step_alone"] = round(costs[system] / costs["alone"], 3)
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
