"""Membership-inference audit of a mesh, with and without differential privacy.

    python -m benchmarks.privacy_audit [--epsilons none 2 50] [--seeds 0] [--adapters [--gentle]]

Four node processes train a tiny model, each with its own canaries (tests/support/canaries.py),
which are included in its records by a coin toss. An auditor then guesses the coins, and the number
of correct guesses gives a lower bound on the mesh's epsilon (tests/support/one_run_audit.py). The
audit is run once on the last certified model, and once as a member that kept every other member's
updates.

With --adapters the model is a base model and `shoal init` plans the run: the last layer is trained
on cached activations. --gentle changes the plan's learning rate to one that helps the auditor.

An epsilon far above the guarantee under test simulates a bug: the noise is too small by the factor
that `noise` shows. Prints one JSON line per run and auditor.
"""

import argparse
import json
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.privacy import DELTA, NODES, NONE, mesh, preset
from shoal.aggregation.weighting.density import budget_for
from shoal.compression.codec import decode, max_frame_bytes
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES, Delta
from shoal.gossip.schema import ModelSchema
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from shoal.node.storage.checkpoints import read_list
from shoal.node.storage.genesis import load_genesis
from shoal.serving.open_model import open_model
from shoal.training.privacy.budget import noise_for
from shoal.training.privacy.plan import ADAPTERS
from tests.support.canaries import (
    GENTLE,
    SEQUENCE,
    Canaries,
    learned,
    plant,
    write_base,
    write_model,
)
from tests.support.one_run_audit import audit

WORDS = 500
LOT, STEPS = 60, 80
LEARNING_RATE = 1e-3
EVERY_VALUE = 4096
# The adapters that `shoal init` chooses with DP, for use in the run without it.
AS_PLANNED = f"""
[lora]
rank = {ADAPTERS["rank"]}
alpha = {ADAPTERS["alpha"]}
layers = [1]
target_modules = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
"""


def sent_by_each(nodes: Iterable[Path], schema: ModelSchema) -> dict[bytes, torch.Tensor]:
    """Return the sum of each member's updates, from the checkpoints that any node keeps."""
    # A node that was behind has the result of a cut but not its deltas.
    logs = {
        height: log
        for node in nodes
        for height, checkpoint in checkpoint_directories(node).items()
        if (log := checkpoint / "deltas.bin").exists()
    }
    sums: dict[bytes, torch.Tensor] = defaultdict(lambda: torch.zeros(schema.layout.total))
    frame_max = max_frame_bytes(schema.layout, EVERY_VALUE)
    for log in logs.values():
        for blob in read_list(log, BLOB_OVERHEAD_BYTES + frame_max):
            delta = Delta.from_bytes(blob, frame_bytes_max=frame_max)
            values = decode(delta.frame[:], schema.layout)
            sums[delta.header.sender][values.indices] += torch.from_numpy(values.values())
    return sums


def run(
    epsilon: str, seed: int, *, adapters: bool = False, rate: float = 0
) -> Iterator[dict[str, Any]]:
    """Train a mesh, and audit it."""
    with tempfile.TemporaryDirectory(prefix="shoal-audit-") as scratch:
        place, began = Path(scratch), time.monotonic()
        (write_base if adapters else write_model)(place / "model", NODES * WORDS)
        coins = np.random.default_rng(seed)
        planted = [
            plant(
                place / f"notes{index}.jsonl",
                place / "model",
                np.arange(index * WORDS, (index + 1) * WORDS),
                coins,
            )
            for index in range(NODES)
        ]
        settings = preset(epsilon, lot=LOT, steps=STEPS, seed=seed)
        changes = [f"train.sequence={SEQUENCE}", f"mesh.budget={budget_for(EVERY_VALUE, NODES)}"]
        if adapters and epsilon != NONE:
            settings = f"[privacy]\nepsilon = {epsilon}\n[retention]\nkeep_whole = 1000"
        elif adapters:
            settings += AS_PLANNED
        if rate or not adapters or epsilon == NONE:
            changes.append(f"mesh.learning_rate={rate or LEARNING_RATE}")
        nodes = mesh(
            place,
            place / "model",
            NODES,
            settings,
            *changes,
            options=["--lora"] if adapters else [],
        )
        about = {
            "benchmark": "privacy_audit",
            "promise": epsilon,
            "remembers": "run once for each document" in (place / "node0.log").read_text(),
            "seed": seed,
            "noise": None if epsilon == NONE else _noise(nodes[0], planted[0]),
            "seconds": round(time.monotonic() - began),
        }
        for auditor, scores in _scores(nodes, planted).items():
            found = audit(scores, np.concatenate([each.included for each in planted]), DELTA)
            yield {**about, "auditor": auditor, "canaries": len(scores), **found._asdict()}


def _noise(node: Path, canaries: Canaries) -> float:
    privacy = load_genesis(node / "genesis")[0].budget
    assert privacy is not None
    return round(noise_for(privacy, privacy.sampling_rate(int(canaries.included.sum()))), 2)


def _scores(nodes: list[Path], planted: list[Canaries]) -> dict[str, Any]:
    """Score each canary by how much training improved the model on it."""
    genesis, anchor, _ = load_genesis(nodes[0] / "genesis")
    before = anchor.to_weights()
    base = load_settings(nodes[0]).train.base
    model, _ = open_model(newest_checkpoint(nodes[0]), Path(base) if base else None)
    after = model.flat.clone()
    ids = {
        initial_member.address: initial_member.node_id for initial_member in genesis.initial_members
    }
    sent = sent_by_each(nodes, genesis.schema)
    of_model, of_deltas = [], []
    for node, canaries in zip(nodes, planted, strict=True):
        alone = before - sent[ids[load_settings(node).node.advertised]]
        of_model.append(learned(model, canaries.words, before, after))
        of_deltas.append(learned(model, canaries.words, before, alone))
    return {"last model": np.concatenate(of_model), "deltas": np.concatenate(of_deltas)}


def main() -> None:
    """Run the audit."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--epsilons", nargs="+", default=[NONE, "2", "50"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--adapters", action="store_true")
    parser.add_argument("--gentle", action="store_true")
    args = parser.parse_args()
    for seed in args.seeds:
        for epsilon in args.epsilons:
            for found in run(epsilon, seed, adapters=args.adapters, rate=args.gentle * GENTLE):
                print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main()
