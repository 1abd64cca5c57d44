"""What the compared programs share besides the counted lines: a model, text and a clock."""

import json
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from benchmarks.network import Star

BATCH, SEQUENCE = 1, 128
LEARNING_RATE = 5e-5
MEMBERS = 2
SWARM_PORT = 29500
POLL_S = 0.1


def text_name(index: int) -> str:
    """The file of a member's tokens, uint16."""
    return f"text{index}.u16"


class OwnWork:
    """The CPU time of a step's forward pass, backward pass and optimiser.

    The optimiser is timed in whichever thread runs it, because hivemind uses a separate one.
    """

    def __init__(self) -> None:
        self._thread = time.pthread_getcpuclockid(threading.get_ident())
        self.seconds = 0.0

    def begin(self) -> None:
        self.seconds = -time.clock_gettime(self._thread)

    def before_optimiser(self, *_: object) -> None:
        self.seconds += time.clock_gettime(self._thread) - time.thread_time()

    def after_optimiser(self, *_: object) -> None:
        self.seconds += time.thread_time()


class Work:
    """One member's share of the workload."""

    def __init__(self, directory: Path, index: int) -> None:
        """directory: what `own_program.prepare` wrote."""
        torch.set_num_threads(1)
        self.directory, self.index = directory, index
        given = json.loads((directory / "work.json").read_text())
        self.steps, self.local_steps = int(given["steps"]), int(given["local_steps"])
        self.out = directory / f"member{index}"
        self.out.mkdir(exist_ok=True)

    @classmethod
    def given(cls) -> Self:
        """Return the workload named on the command line."""
        return cls(Path(sys.argv[1]), int(sys.argv[2]))

    def model(self) -> Any:
        """The model to tune."""
        from transformers import AutoModelForCausalLM

        return AutoModelForCausalLM.from_pretrained(self.directory / "model", dtype=torch.float32)

    def batches(self, begin: int = 0, end: int | None = None) -> Iterator[torch.Tensor]:
        """Yield the batches of the steps from `begin` to `end`, int64 [BATCH, SEQUENCE].

        Records when each is requested, and the CPU time of the previous step.
        """
        text = np.fromfile(self.directory / text_name(self.index), np.uint16)
        clock = OwnWork()
        with (
            (self.out / "times").open("a") as times,
            register_optimizer_step_pre_hook(clock.before_optimiser),
            register_optimizer_step_post_hook(clock.after_optimiser),
        ):
            for step in range(begin, end or self.steps):
                print(time.time(), clock.seconds, file=times, flush=True)
                clock.begin()
                starts = np.random.default_rng(step).integers(len(text) - SEQUENCE, size=BATCH)
                places = starts[:, None] + np.arange(SEQUENCE)
                yield torch.from_numpy(text[places].astype(np.int64))
            print(time.time(), clock.seconds, file=times, flush=True)

    def swarm_address(self) -> str:
        """Return this member's listen address as a multiaddr."""
        return f"/ip4/{Star.address(self.index)}/tcp/{SWARM_PORT}"

    def swarm_peers(self) -> list[str]:
        """Wait for the addresses of the first member; [] for that one."""
        meeting = self.directory / "swarm"
        while self.index and not meeting.exists():
            time.sleep(POLL_S)
        return meeting.read_text().split() if self.index else []

    def meet(self, addresses: Sequence[object]) -> None:
        """Tell the others where the first member is, and wait until all are there."""
        if not self.index:
            partial = self.directory / "swarm.partial"
            partial.write_text(" ".join(map(str, addresses)))
            partial.rename(self.directory / "swarm")
        self.wait_for_all("here")

    def wait_for_all(self, what: str) -> None:
        """Wait until each member has called this."""
        (self.out / what).touch()
        while not all((self.directory / f"member{n}" / what).exists() for n in range(MEMBERS)):
            time.sleep(POLL_S)

    def keep(self, model: Any) -> None:
        """Write the tuned model."""
        model.save_pretrained(self.out / "writing")
        (self.out / "writing").rename(self.out / "model")
