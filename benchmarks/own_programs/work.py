"""What the compared programs have in common besides the lines that are counted: a model, text, and
a clock."""

import json
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch

from benchmarks.network import Star

BATCH, SEQUENCE = 1, 128
LEARNING_RATE = 5e-5
MEMBERS = 2
SWARM_PORT = 29500
POLL_S = 0.1


def text_name(index: int) -> str:
    """The file of a member's tokens, uint16."""
    return f"text{index}.u16"


class Work:
    """One member's part."""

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
        """That of the command line."""
        return cls(Path(sys.argv[1]), int(sys.argv[2]))

    def model(self) -> Any:
        """The model to tune."""
        from transformers import AutoModelForCausalLM

        return AutoModelForCausalLM.from_pretrained(self.directory / "model", dtype=torch.float32)

    def batches(self, begin: int = 0, end: int | None = None) -> Iterator[torch.Tensor]:
        """Text for the steps from `begin` to `end`, int64 [BATCH, SEQUENCE]; notes when each is
        asked for."""
        text = np.fromfile(self.directory / text_name(self.index), np.uint16)
        with (self.out / "times").open("a") as times:
            for step in range(begin, end or self.steps):
                print(time.time(), file=times, flush=True)
                starts = np.random.default_rng(step).integers(len(text) - SEQUENCE, size=BATCH)
                places = starts[:, None] + np.arange(SEQUENCE)
                yield torch.from_numpy(text[places].astype(np.int64))
            if end in (None, self.steps):
                print(time.time(), file=times, flush=True)

    def swarm_address(self) -> str:
        """Where this member listens, as hivemind writes it."""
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
