"""Scaling from 4 to 1,024 simulated peers: loss, bytes per peer and gossip rounds.

    python -m benchmarks.scale --sizes 4 8 16 --rounds 20 --seeds 1          a minute or two
    python -m benchmarks.scale --out runs/scale.jsonl --plots                all sizes, 3 seeds

Prints JSON lines; --plots writes plots to benchmarks/plots/. Every size trains for the same number
of rounds on the same text, so each peer of a larger mesh has less of it, and more peers help only
as far as the strategy spreads their updates. Uses the real strategies, codec and anchors
(simulator/simulate.py); in delta-log the anchors of every cut are compared bit for
bit. Losses are those of individual peers' models.
"""

import argparse
import json
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.simulated import PLOTS, mean_over_seeds, run_all
from shoal.gossip.relay.topology import DEGREE, FULL_MESH_MAX, Graph, graph
from shoal.simulator.delivery import spread_rounds
from shoal.simulator.plan import SimulationPlan
from shoal.simulator.plots import plot_lines
from shoal.simulator.simulate import peer_id

SIZES = (4, 8, 16, 32, 64, 128, 256, 512, 1024)
STRATEGIES = ("delta-log", "choco", "gasloc", "noloco", "dpsgd", "isolated")
DROPS = (0.0, 0.1, 0.3)


def plans(
    sizes: Sequence[int], strategies: Sequence[str], rounds: int, seeds: int
) -> list[SimulationPlan]:
    """Every run, small ones first."""
    return [
        SimulationPlan(strategy=strategy, peers=size, rounds=rounds, seed=seed)
        for size in sizes
        for seed in range(seeds)
        for strategy in strategies
    ]


def spreading(sizes: Sequence[int], seeds: int) -> list[dict[str, Any]]:
    """Count gossip rounds until a message reaches all peers, in a real mesh's graph and a ring."""
    results = []
    for size in sizes:
        ids = [peer_id(index) for index in range(size)]
        for drop in DROPS:
            for kind in ("mesh", "ring"):
                counts = []
                for seed in range(seeds):
                    links = _links(kind, ids, bytes([seed]))
                    counts.append(spread_rounds(links, drop, random.Random(seed).random))
                mean = sum(counts) / len(counts)
                results.append({"what": "spread", "links": kind, "peers": size, "drop": drop,
                                "exchanges": mean, "seeds": seeds})  # fmt: skip
    return results


def _links(kind: str, ids: Sequence[bytes], seed: bytes) -> Graph:
    if kind == "ring":
        return graph("ring", ids)
    # What topology.neighbours gives each member, all at once.
    return graph("complete" if len(ids) <= FULL_MESH_MAX else "random-regular", ids, seed, DEGREE)


def draw(results: Sequence[dict[str, Any]], spread: Sequence[dict[str, Any]]) -> None:
    """Draw the three plots."""
    plot_lines(
        PLOTS / "scale_loss.png",
        mean_over_seeds(results, "strategy", "peers", "loss_individual"),
        title="Loss of single peers' models, same rounds for every size",
        x="peers",
        y="held-out loss, nats per character",
        log_x=True,
        markers=True,
    )
    communicating = [
        {**result, "megabytes": result["bytes_per_peer"] / 1e6}
        for result in results
        if result["bytes_per_peer"] > 0
    ]
    plot_lines(
        PLOTS / "scale_bytes.png",
        mean_over_seeds(communicating, "strategy", "peers", "megabytes"),
        title="Sent by each peer in the whole run",
        x="peers",
        y="MB, with headers and signatures",
        log_x=True,
        log_y=True,
        markers=True,
    )
    named = [
        {**each, "name": f"{each['links']}, {each['drop']:.0%} lost"}
        for each in spread
        if each["links"] == "mesh"
    ]
    plot_lines(
        PLOTS / "scale_spread.png",
        mean_over_seeds(named, "name", "peers", "exchanges"),
        title=f"Exchanges until one peer's news is everywhere ({DEGREE} links above 16 peers)",
        x="peers",
        y="exchanges",
        log_x=True,
        markers=True,
    )


def main() -> None:
    """Print one JSON object a line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES)
    parser.add_argument("--strategies", nargs="+", default=STRATEGIES)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument(
        "--out",
        type=Path,
        help="append results to this file, and skip the runs that it already has",
    )
    parser.add_argument("--plots", action="store_true")
    options = parser.parse_args()
    spread = spreading(SIZES, options.seeds)
    for each in spread:
        print(json.dumps(each), flush=True)
    planned = plans(options.sizes, options.strategies, options.rounds, options.seeds)
    results = list(run_all(planned, options.out))
    if options.plots:
        draw(results, spread)


if __name__ == "__main__":
    main()
