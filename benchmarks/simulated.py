"""Measure `delta-log` in meshes that are too large or too hostile for real nodes on one machine.

    python -m benchmarks.simulated sizes       one minute
    python -m benchmarks.simulated attacks     two minutes

Members train a character model on the built-in text, split by subject, in synchronous rounds. Error
feedback, top-k selection, the codec, the anchor and the aggregation rule are those of real nodes.
Attackers see the honest updates, and send false ones through the same code. Prints a table.
"""

import argparse
import hashlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import fmean

import numpy as np
import torch

from benchmarks import stacked_models as stacked
from shoal.aggregation.rules.clear import ClearRule, weigh
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.rule import Roster
from shoal.aggregation.rules.senders import sparsify
from shoal.aggregation.weighting.contributions import first_conditions
from shoal.compression.codec import encode
from shoal.compression.residual import Residual
from shoal.gossip.anchor import Anchor
from shoal.gossip.conditions import Conditions
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, Delta, make_delta
from shoal.gossip.schema import ModelSchema, TensorSchema, choose_fraction_bits
from shoal.training.data.builtin_text import SHARDS_MAX
from shoal.training.lm.corpus import load
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.optim.schedule import Schedule

STEPS, ROUNDS_PER_CUT, RATE, WARMUP_SHARE = 10, 5, 8e-3, 0.05
# A step predicts this many characters in each window of its batch.
PREDICTED = 32
KEPT_PER_CHUNK = 1024
EVALUATED_WINDOWS, EVALUATED_MEMBERS = 256, 16
DEFENCES = {
    # No norm that int32 increments allow reaches this factor.
    "No defence": MeshParameters(clip_factor=1e12, trust=False),
    "Clipping": MeshParameters(trust=False),
    "Clipping and trust scores": MeshParameters(),
}


def _noise(own: torch.Tensor, honest: torch.Tensor, random: torch.Generator) -> torch.Tensor:
    noise = torch.randn(own.shape, generator=random)
    return noise.mul_(30.0 * own.norm() / noise.norm())


# Each maps the attacker's own update and the honest ones to the update that it sends.
ATTACKS: dict[str, Callable[[torch.Tensor, torch.Tensor, torch.Generator], torch.Tensor]] = {
    "Sign flip, scaled by 5": lambda own, honest, random: -5.0 * own,
    # Inner product manipulation (Xie, Koyejo & Gupta, 2019).
    "IPM, scaled by 3": lambda own, honest, random: -3.0 * honest.mean(dim=0),
    "Noise, scaled by 30": _noise,
}


@dataclass(frozen=True)
class Run:
    """Everything that determines a result. Without an attack, the attackers stay away."""

    members: int = 16
    attackers: int = 0
    attack: str | None = None
    defence: str = "Clipping and trust scores"
    seed: int = 0
    rounds: int = 20
    hidden: int = 64
    batch: int = 4


@lru_cache(maxsize=1)
def read_texts(members: int) -> tuple[list[torch.Tensor], torch.Tensor]:
    """Return each member's own text, and the held-out text of all."""
    shards = min(members, SHARDS_MAX)
    corpora = [load(f"builtin:{index}/{shards}", ByteTokenizer()) for index in range(shards)]
    parts = [
        np.array_split(corpus.train, len(range(index, members, shards)))
        for index, corpus in enumerate(corpora)
    ]
    own = [stacked.characters(parts[n % shards][n // shards]) for n in range(members)]
    return own, stacked.characters(np.concatenate([corpus.held_out for corpus in corpora]))


class Learners:
    """The members' data and optimizers. Attackers come last."""

    def __init__(self, run: Run) -> None:
        self.model, self._run = stacked.StackedModel(run.hidden), run
        self.initial = self.model.initial(torch.Generator().manual_seed(run.seed))
        texts, held_out = read_texts(run.members)
        self.text = stacked.StackedText(texts, seed=run.seed)
        self._optimizer = stacked.StackedAdamW(run.members, self.model.parameters)
        length = stacked.CONTEXT + PREDICTED
        starts = np.random.default_rng(0).integers(0, len(held_out) - length, EVALUATED_WINDOWS)
        self._windows = held_out[torch.from_numpy(starts[:, None] + np.arange(length))]

    def train(self, number: int, starts: torch.Tensor) -> torch.Tensor:
        """Return the weights after a round, for as many members as `starts` has rows."""
        total, first = self._run.rounds * STEPS, number * STEPS
        warmup = max(1, round(WARMUP_SHARE * total))
        schedule = Schedule(learning_rate=RATE, warmup_tokens=warmup, schedule_tokens=total)
        rates = [schedule.at(first + step) for step in range(STEPS)]
        steps = stacked.Steps(rates, first, self._run.batch, PREDICTED)
        return stacked.train(self.model, self._optimizer, self.text, starts, steps)

    def loss(self, rows: torch.Tensor) -> float:
        """Return the mean held-out loss of some models, in nats per character."""
        return float(stacked.evaluate(self.model, rows, self._windows).mean())


def isolated(run: Run) -> float:
    """Return the mean loss of members that each train alone."""
    learners = Learners(run)
    rows = learners.initial.repeat(run.members, 1)
    for number in range(run.rounds):
        rows = learners.train(number, rows)
    return learners.loss(rows[:: max(1, run.members // EVALUATED_MEMBERS)])


class Mesh:
    """A mesh in which every delta arrives in its round."""

    def __init__(self, run: Run) -> None:
        self._run, self._learners = run, Learners(run)
        self._random = torch.Generator().manual_seed(run.seed)
        initial, mesh = self._learners.initial, DEFENCES[run.defence]
        self.ids = [
            hashlib.sha256(b"simulated peer" + index.to_bytes(4, "big")).digest()
            for index in range(run.members - (0 if run.attack else run.attackers))
        ]
        shapes = self._learners.model.shapes
        parts = torch.split(initial, [int(np.prod(shape)) for shape in shapes.values()])
        self._schema = ModelSchema(
            tuple(
                TensorSchema(name, shape, choose_fraction_bits(float(part.abs().max())))
                for (name, shape), part in zip(shapes.items(), parts, strict=True)
            )
        )
        self._anchor = Anchor.from_weights(self._schema, initial)
        self._residuals = [Residual(torch.zeros_like(initial), mesh.beta) for _ in self.ids]
        shards = [(me, self._learners.text.lengths[at], 1000) for at, me in enumerate(self.ids)]
        self._roster = Roster(mesh, shards)
        self.newest = first_conditions(
            shards,
            self._schema,
            kept_per_chunk=KEPT_PER_CHUNK,
            alpha=1.0,
            largest_value=mesh.clip_factor * STEPS * RATE,
        )
        self.bytes_per_member = 0.0

    @property
    def height(self) -> int:
        """The number of checkpoints so far."""
        return self.newest.height

    def conditions(self, height: int) -> Conditions:
        """The current conditions; no delta is ever late here."""
        return self.newest

    def train(self) -> float:
        """Run all rounds, and return the loss of the shared model."""
        rule, cut = ClearRule(self._schema, verify=lambda *signed: True), []
        for number in range(self._run.rounds):
            for me, residual in zip(self.ids, self._trained(number), strict=True):
                cut.append(self._publish(me, residual, number))
            if (number + 1) % ROUNDS_PER_CUT == 0:
                conditions, cut = rule.conditions_after(self, cut, self._roster), []
                self.newest = replace(conditions, kept_per_chunk=KEPT_PER_CHUNK)
        return self._learners.loss(self._anchor.to_weights()[None])

    def _trained(self, number: int) -> list[Residual]:
        starts = torch.empty(len(self.ids), self._schema.layout.total)
        for start, residual in zip(starts, self._residuals, strict=True):
            self._anchor.write_start(start, residual.error, self._roster.mesh.start_share)
        updates = starts - self._learners.train(number, starts)
        if self._run.attack:
            honest = len(self.ids) - self._run.attackers
            for own in updates[honest:]:
                own.copy_(ATTACKS[self._run.attack](own, updates[:honest], self._random))
        for residual, update in zip(self._residuals, updates, strict=True):
            residual.absorb(update)
        return self._residuals

    def _publish(self, sender: bytes, residual: Residual, number: int) -> Delta:
        kept = sparsify(residual, self.newest, self._schema.layout, STEPS)
        delta = make_delta(
            encode(kept),
            mesh_id=bytes(32),
            sender=sender,
            sequence=number + 1,
            height=self.height,
            steps=STEPS,
            tokens=STEPS * self._run.batch * PREDICTED,
            sign=lambda data: bytes(64),
        )
        self._anchor.apply(kept, weigh(delta, self, self._schema, kept).increments)
        size = BLOB_OVERHEAD_BYTES + delta.header.frame_bytes
        self.bytes_per_member += size * (len(self.ids) - 1) / len(self.ids)
        return delta


def _row(cells: Iterable[object]) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def sizes() -> None:
    """Print the loss and the traffic by the size of the mesh."""
    _row(["Members", "Loss", "Loss alone", "MB sent by each"])
    for run in (Run(members) for members in (4, 64)):
        loss = (mesh := Mesh(run)).train()
        sent_mb = mesh.bytes_per_member / 1e6
        _row([run.members, f"{loss:.3f}", f"{isolated(run):.3f}", f"{sent_mb:.3g}"])


def attacks() -> None:
    """Print the mean loss of three seeds, with three attackers among 16 members."""

    def cell(run: Run) -> str:
        return f"{fmean(Mesh(replace(run, seed=seed)).train() for seed in range(3)):.3f}"

    print("The honest members alone:", cell(Run(attackers=3)))
    _row(["Attack", *DEFENCES])
    for attack in ATTACKS:
        _row([attack, *(cell(Run(16, 3, attack, defence)) for defence in DEFENCES)])


def main() -> None:
    """Print one table."""
    tables = {"sizes": sizes, "attacks": attacks}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("table", choices=tables)
    torch.set_num_threads(1)
    tables[parser.parse_args().table]()


if __name__ == "__main__":
    main()
