"""The timed pooled run: an ordinary fine-tuning script in a process of its own.

    python -m benchmarks.federated.pooled JOB.json

It saves the trained weights beside the job file, with the CPU seconds that the process has used.
"""

import importlib
import json
import sys
import time
from pathlib import Path

import torch
from safetensors.torch import save_file

from benchmarks.federated.datasets import Example
from benchmarks.federated.trainer import Trainer, weights_of


def main(path: Path) -> None:
    """Train as the job file says."""
    torch.set_num_threads(1)
    job = json.loads(path.read_text())
    learner = getattr(importlib.import_module(job["module"]), job["class"])(**job["learner"])
    torch.manual_seed(job["seed"])
    model, encoded = learner.build(), learner.encode([Example(*each) for each in job["examples"]])
    trainer = Trainer(learner, model, encoded, rate=job["rate"], seed=job["seed"])
    trainer.train(trainer.steps)
    metadata = {"cpu_s": str(time.process_time()), "origin": job["origin"]}
    save_file(weights_of(model), path.with_suffix(".safetensors"), metadata)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
