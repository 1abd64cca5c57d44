"""Whether Shoal's strategies on real nodes give the same models as Flower's. Prints JSON lines.

    python -m benchmarks.agreement [--strategies fedavg fedadam trimmed-mean median]

In each round, a member adds a random update to the model that its system gave it. The updates are
the same for both systems, and each system keeps its own model, so that differences accumulate.
`error` is the largest difference in any round and tensor, relative to that tensor's largest value.
The exit code is 1 if it exceeds the tolerance, or if the members' roots differ.

Both systems use their default options. public.py says how to install Flower's strategies.
"""

import argparse
import json
import logging
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np

import shoal
from benchmarks.federated.processes import SHOAL, exit_on_signals
from benchmarks.round_time import HOST, new_run
from benchmarks.rounds.work import Weights
from shoal.node.common.free_ports import free_ports
from shoal.node.storage.checkpoint_dirs import newest_checkpoint

IN_FLOWER = {
    "fedavg": "FedAvg",
    "fedadam": "FedAdam",
    "trimmed-mean": "FedTrimmedAvg",
    "median": "FedMedian",
}
ROUNDS, TOLERANCE = 10, 1e-5
# Of six members, the trimmed mean drops one at each end, and the median is the mean of two.
EXAMPLES = (3, 40, 170, 900, 2_500, 60_000)
# The scale and shape of each tensor. The largest is aggregated in more than one piece.
TENSORS = {
    "tiny": (1e-6, (500,)),
    "usual": (0.02, (300, 300)),
    "norm": (1.0, (700,)),
    "intercept": (130.0, (3,)),
    "huge": (1e6, (20, 5)),
}


def _random(*seed: int) -> Weights:
    rng = np.random.default_rng(seed)
    return {
        name: scale * rng.standard_normal(shape, np.float32)
        for name, (scale, shape) in TENSORS.items()
    }


def trained(weights: Weights, member: int, round: int) -> Weights:
    """Return a member's weights after a round. Later members take larger steps."""
    update = _random(round, member)
    return {name: each + 0.05 * (member + 1) * update[name] for name, each in weights.items()}


def with_flower(name: str) -> list[Weights]:
    """Return the model after each round of Flower's strategy."""
    from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
    from flwr.serverapp import strategy as strategies

    logging.getLogger("flwr").setLevel(logging.ERROR)

    def record(weights: Weights) -> Any:
        return ArrayRecord({name: Array(each) for name, each in weights.items()})

    def reply(weights: Weights, examples: int) -> Any:
        content = {"arrays": record(weights), "metrics": MetricRecord({"num-examples": examples})}
        return Mock(Message, content=RecordDict(content), has_error=lambda: False)

    # It samples no clients, so it needs no grid.
    strategy, models = getattr(strategies, IN_FLOWER[name])(fraction_train=0.0), [_random(0)]
    for round in range(1, ROUNDS + 1):
        strategy.configure_train(round, record(models[-1]), ConfigRecord(), None)
        replies = [reply(trained(models[-1], i, round), n) for i, n in enumerate(EXAMPLES)]
        arrays, _ = strategy.aggregate_train(round, replies)
        # FedAdam returns float64, which a client would load into its float32 model.
        models.append({name: each.numpy().astype(np.float32) for name, each in arrays.items()})
    return models[1:]


def _member(node: Path, member: int) -> list[Weights]:
    with shoal.join_training(node) as mesh:
        models = [mesh.receive()]
        while not mesh.done:
            mesh.send(trained(models[-1], member, len(models)), examples=EXAMPLES[member])
            models.append(mesh.receive())
    return models[1:]


def with_shoal(name: str) -> tuple[list[list[Weights]], set[str]]:
    """Return the models that each member received, and the members' last roots."""
    count = len(EXAMPLES)
    with ThreadPoolExecutor(count) as pool, new_run() as run:
        where: Any = {"nodes": count, "host": HOST, "port": free_ports(count)[0]}
        nodes = shoal.create_mesh(
            run.directory / "mesh", _random(0), **where, strategy=name, rounds=ROUNDS
        )
        for node in nodes:
            run.start(node.name, *SHOAL, "run", node)
        members = [pool.submit(_member, node, index) for index, node in enumerate(nodes)]
        run.wait(lambda: all(each.done() for each in members))
        models = [each.result() for each in members]
        run.wait(lambda: all(_facts(node)["exact_rounds"] == ROUNDS for node in nodes))
        return models, {_facts(node)["root"] for node in nodes}


def _facts(node: Path) -> Any:
    return json.loads((newest_checkpoint(node) / "checkpoint.json").read_text())


def error(found: list[Weights], expected: list[Weights]) -> float:
    """Return the largest difference, relative to the largest expected value of its tensor."""
    return max(
        float(np.abs(ours[name] - each).max() / np.abs(each).max())
        for ours, theirs in zip(found, expected, strict=True)
        for name, each in theirs.items()
    )


def compare(name: str) -> bool:
    """Print the line of one strategy, and return whether the systems agree."""
    expected, (members, roots) = with_flower(name), with_shoal(name)
    worst = max(error(models, expected) for models in members)
    are_equal = len(roots) == 1 and not any(error(models, members[0]) for models in members)
    line = {"benchmark": "agreement", "strategy": name, "error": worst, "roots_equal": are_equal}
    print(json.dumps(line), flush=True)
    return worst <= TOLERANCE and are_equal


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--strategies", nargs="+", choices=IN_FLOWER, default=[*IN_FLOWER])
    agreed = [compare(name) for name in parser.parse_args().strategies]
    sys.exit(not all(agreed))


if __name__ == "__main__":
    exit_on_signals()
    main()
