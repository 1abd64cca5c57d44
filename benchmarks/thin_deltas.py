"""Measure what a fixed bandwidth budget costs in accuracy as a mesh grows.

    python -m benchmarks.thin_deltas run --members 16 64 256 --budgets 1000 2 0.06
    python -m benchmarks.thin_deltas table

Members fine-tune MiniLM on Banking77 in one process, in synchronous rounds. Error feedback, top-k
selection, the codec, signatures, the anchor and the aggregation rule are those of real nodes. The
largest budget, 1000, pays for dense deltas at every size. Its runs have the same shards and steps
as the others, so the difference to them is the cost of thinner deltas alone.

Each run is appended to the results file as one line of JSON, and is not measured again.
"""

import argparse
import math
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from torch.nn.functional import cross_entropy

from benchmarks.federated import datasets
from benchmarks.federated.activations import cached
from benchmarks.federated.learner import Tensors, chunks, collate, length
from benchmarks.federated.processes import ROOT
from benchmarks.federated.results import Results
from benchmarks.federated.rows import MINILM
from benchmarks.federated.sources import fetch
from benchmarks.federated.top_attention import FlatClassifier, TopAttentionClassifier
from shoal.aggregation.rules.clear import ClearRule, weigh
from shoal.aggregation.rules.mesh_parameters import USUAL_STEPS, MeshParameters
from shoal.aggregation.rules.rule import Roster
from shoal.aggregation.rules.senders import sparsify
from shoal.aggregation.weighting.sample import DENSE_PARAMETERS
from shoal.compression.codec import encode
from shoal.compression.residual import Residual
from shoal.gossip.anchor import Anchor
from shoal.gossip.conditions import Conditions
from shoal.gossip.delta import Delta, make_delta
from shoal.node.identity.identity import Identity, verify
from shoal.training.data.partition import partition
from shoal.training.optim.local_steps import GRADIENT_NORM_MAX
from shoal.training.optim.optimiser import BETAS
from shoal.training.optim.schedule import Schedule
from shoal.training.tasks.shuffled_examples import shuffled_batches

# The checkpoints of a run, and the share of it in which the learning rate rises.
CHECKPOINTS, WARMUP_SHARE = 8, 0.05
BATCH, WEIGHT_DECAY = 8, 0.1
# The learning rate that `shoal init` chooses for this model.
RATE = 7e-4


@dataclass(frozen=True)
class Run:
    """Everything that determines a result. `budget` is the mesh parameter."""

    split: str
    epochs: float
    members: int
    budget: float
    rate: float
    seed: int


class Member:
    """One member's data, optimizer and residual. All members take turns with `weights`."""

    def __init__(
        self, examples: Sequence[Tensors], weights: torch.Tensor, beta: float, seed: tuple[int, int]
    ) -> None:
        random = np.random.default_rng(seed)
        self.identity = Identity(Ed25519PrivateKey.from_private_bytes(random.bytes(32)))
        self.examples, self.residual = examples, Residual(torch.zeros_like(weights), beta)
        self._weights = weights
        self._batches = shuffled_batches(
            len(examples), BATCH, lambda index: length(examples[index]), random
        )
        betas = (0.5, BETAS[1])
        self._optimizer = torch.optim.AdamW(
            [weights], betas=betas, weight_decay=WEIGHT_DECAY, fused=True
        )

    def train(self, model: FlatClassifier, start: torch.Tensor, rates: Sequence[float]) -> None:
        """Take one step at each learning rate, and add the update to the residual."""
        self._weights.detach().copy_(start)
        for rate in rates:
            batch = collate([self.examples[index] for index in next(self._batches)])
            loss = cross_entropy(model.logits(self._weights, batch), batch["labels"])
            loss.backward()  # type: ignore[no-untyped-call]
            torch.nn.utils.clip_grad_norm_([self._weights], GRADIENT_NORM_MAX)
            self._optimizer.param_groups[0]["lr"] = rate
            self._optimizer.step()
            self._optimizer.zero_grad()
        self.residual.absorb(start - self._weights.detach())


class Mesh:
    """A simulated mesh. `seconds` has the CPU time of each operation, by its name."""

    def __init__(self, run: Run, model: FlatClassifier, examples: Sequence[Tensors]) -> None:
        self._model = model
        chosen = MeshParameters(
            budget=run.budget, learning_rate=run.rate, muon_scale=0.0, trust=False
        )
        self.parameters = chosen.worked_out(run.members)
        weights = model.initial.clone().requires_grad_()
        labels = [int(each["labels"]) for each in examples]
        self.members = [
            Member([examples[i] for i in shard], weights, chosen.beta, (run.seed, number))
            for number, shard in enumerate(partition(labels, run.members, run.split, run.seed))
        ]
        shards = [(each.identity.node_id, len(each.examples), 1000) for each in self.members]
        self._roster = Roster(chosen, shards)
        self._rule = ClearRule(model.schema, verify, True, DENSE_PARAMETERS)
        self._conditions = self._rule.first_conditions(self._roster)
        self.anchor = Anchor.from_weights(model.schema, model.initial)
        # In whole rounds of the usual length, so that it is the same for every budget.
        usual = run.epochs * len(examples) / (run.members * BATCH * USUAL_STEPS)
        self.steps = USUAL_STEPS * math.ceil(usual)
        self._schedule = Schedule(
            learning_rate=run.rate,
            warmup_tokens=round(WARMUP_SHARE * self.steps),
            schedule_tokens=self.steps,
            last_share=0.0,
        )
        self.seconds: defaultdict[str, list[float]] = defaultdict(list)
        self.delta_bytes: list[int] = []

    @property
    def height(self) -> int:
        """The number of checkpoints so far."""
        return self._conditions.height

    def conditions(self, height: int) -> Conditions:
        """The current conditions; no delta is ever late here."""
        return self._conditions

    def train(self) -> None:
        """Run all rounds, with checkpoints as often as a real mesh has them."""
        cut: list[Delta] = []
        rounds = [*chunks([*range(self.steps)], self.parameters.local_steps)]
        rounds_per_cut = min(
            self.parameters.rounds_per_checkpoint, math.ceil(len(rounds) / CHECKPOINTS)
        )
        for number, steps in enumerate(rounds, 1):
            deltas = [self._send(member, number, steps) for member in self.members]
            for delta in deltas:
                self._receive(delta.to_bytes())
            cut += deltas
            if number % rounds_per_cut == 0:
                with self._timed("conditions", len(cut)):
                    self._conditions = self._rule.conditions_after(self, cut, self._roster)
                with self._timed("root"):
                    self.anchor.root()
                cut = []

    def _send(self, member: Member, number: int, steps: list[int]) -> Delta:
        start = torch.empty_like(member.residual.error)
        self.anchor.write_start(start, member.residual.error, self.parameters.start_share)
        member.train(self._model, start, [*map(self._schedule.at, steps)])
        with self._timed("send"):
            kept = sparsify(
                member.residual, self._conditions, self._model.schema.layout, len(steps)
            )
            return make_delta(
                encode(kept),
                mesh_id=bytes(32),
                sender=member.identity.node_id,
                sequence=number,
                height=self.height,
                steps=len(steps),
                tokens=len(steps) * BATCH,
                sign=member.identity.sign,
            )

    def _receive(self, blob: bytes) -> None:
        self.delta_bytes.append(len(blob))
        limit = self._rule.frame_bytes_max()
        with self._timed("receive"):
            delta = Delta.from_bytes(blob, frame_bytes_max=limit)
            with self._timed("signature"):
                delta.require_signature(verify)
            opened = weigh(delta, self, self._model.schema)
            self.anchor.apply(opened.sparse, opened.increments)

    @contextmanager
    def _timed(self, name: str, count: int = 1) -> Iterator[None]:
        began = time.process_time()
        yield
        self.seconds[name].append((time.process_time() - began) / count)


@torch.no_grad()
def accuracy(model: FlatClassifier, weights: torch.Tensor, examples: Sequence[Tensors]) -> float:
    """Return the share of correctly classified examples."""
    correct = 0
    for indices in chunks([*range(len(examples))], 128):
        batch = collate([examples[index] for index in indices])
        correct += int((model.logits(weights, batch).argmax(-1) == batch["labels"]).sum())
    return correct / len(examples)


def measure(run: Run, model: FlatClassifier, data: dict[str, list[Tensors]]) -> dict[str, Any]:
    """Train a mesh on data["train"], and score its final anchor on the other parts."""
    began, mesh = time.process_time(), Mesh(run, model, data["train"])
    mesh.train()
    weights = mesh.anchor.to_weights()
    return {
        **asdict(run),
        **{name: round(accuracy(model, weights, data[name]), 4) for name in ("validation", "test")},
        "parameters": len(weights),
        "rounds": len(mesh.delta_bytes) // run.members,
        "kept_per_chunk": mesh.conditions(mesh.height).kept_per_chunk,
        "delta_bytes": round(fmean(mesh.delta_bytes)),
        **{f"{name}_ms": round(1000 * fmean(each), 3) for name, each in mesh.seconds.items()},
        "cpu_s": round(time.process_time() - began, 1),
    }


def prepare(
    model: str, data: datasets.Data, work: Path
) -> tuple[FlatClassifier, dict[str, list[Tensors]]]:
    """Return the model, and the examples with their activations, which are cached in `work`."""
    labels = sorted({each.target for each in data.owned})
    learner = TopAttentionClassifier(model, epochs=0, batch=BATCH, labels=labels)
    parts = {"train": data.train, "validation": data.validation, "test": data.test}
    work.mkdir(parents=True, exist_ok=True)
    encoded = {
        name: cached(learner, learner.encode(examples), work / f"{name}.safetensors")[0]
        for name, examples in parts.items()
    }
    torch.manual_seed(0)
    return FlatClassifier(learner.build()), encoded


def table(results: Sequence[dict[str, Any]]) -> str:
    """Return a Markdown table with one row for each setting, averaged over seeds."""
    settings = defaultdict(list)
    for each in results:
        key = each["split"], each["epochs"], each["rate"], each["members"], -each["budget"]
        settings[key].append(each)
    columns = ("Split", "Epochs", "Rate", "Members", "Budget", "Rounds", "Kept", "Seeds")
    lines: list[Sequence[str]] = [
        (*columns, "Validation, %", "Test, %", "MB received"),
        ("--:",) * 11,
    ]
    for _, runs in sorted(settings.items()):
        names = ("split", "epochs", "rate", "members", "budget", "rounds", "kept_per_chunk")
        first = runs[0]
        received = first["delta_bytes"] * first["rounds"] * (first["members"] - 1)
        scores = (100 * fmean(each[part] for each in runs) for part in ("validation", "test"))
        figures = (f"{each:.1f}" for each in (*scores, received / 1e6))
        lines.append((*(str(first[name]) for name in names), str(len(runs)), *figures))
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """See the top of this file."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("command", choices=("run", "table"))
    add("--splits", nargs="+", default=["dirichlet:0.1"], help="iid or dirichlet:ALPHA")
    add("--epochs", nargs="+", type=float, default=[3.0])
    add("--members", nargs="+", type=int, default=[16, 64, 256])
    add("--budgets", nargs="+", type=float, default=[1000.0, 2.0, 0.06])
    add("--rates", nargs="+", type=float, default=[RATE], help="peak learning rates")
    add("--seeds", nargs="+", type=int, default=[0], help="of the split and of the batches")
    add("--data", type=Path, metavar="FOLDER", help="read the dataset from FOLDER/banking77")
    add("--results", type=Path, default=ROOT / "benchmarks/data/thin_deltas.jsonl", metavar="FILE")
    add("--work", type=Path, default=ROOT / "runs/thin_deltas", metavar="FOLDER")
    options = parser.parse_args()
    results = Results(options.results)
    if options.command == "table":
        print(table(results.find()))
        return
    torch.set_num_threads(1)
    data = datasets.banking77(fetch("banking77", options.data, options.work))
    model, encoded = prepare(MINILM, data, options.work)
    grid = (options.splits, options.epochs, options.members, options.budgets, options.rates)
    for values in product(*grid, options.seeds):
        if not results.find(**asdict(run := Run(*values))):
            results.add(measure(run, model, encoded))


if __name__ == "__main__":
    main()
