"""Time to reach a loss on links of 10, 50, 200 or 1,000 Mbit/s with delay.

    python -m benchmarks.shaped_link --systems ddp fedavg-50 shoal --rates 10 50 --delay-ms 20

The systems and workload are those of loss_per_byte.py, with each worker behind its own shaped link
(network.py: tbf towards the switch; a user-space switch adds the delay and limits the other
direction, because netem is unavailable).

A synchronous system that would take hours on a slow link runs only a few steps. The steps that it
needs do not depend on the link, so they come from unshaped runs (loss_per_byte.jsonl, and runs with
`--rates 0`), the time per step comes from the shaped run, and the result is marked "extrapolated".
Shoal and hivemind are asynchronous, so only their measured curves count.

`--batch` changes the computation per step but not the bytes, which emulates a faster CPU. The
fraction of time spent computing is the step time of four workers that never communicate ("alone",
measured first with the same optimiser and CPUs) divided by the measured step time. JSON lines go to
benchmarks/data/shaped_link.jsonl.
"""

import argparse
import json
import math
import statistics
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.common_work import BATCH, MODELS
from benchmarks.loss_per_byte import DATA as CURVES
from benchmarks.loss_per_byte import read_lines, run
from benchmarks.network import Shape, enter
from shoal.aggregation.rules.mesh_parameters import MeshParameters

DATA = CURVES.with_name("shaped_link.jsonl")
RATES_MBIT = (10.0, 50.0, 200.0, 1000.0)
# Asynchronous systems, whose progress per step depends on the link.
WAIT_FOR_NOBODY = ("shoal", "hivemind")
Curve = Sequence[tuple[float, float]]


def reaches(curve: Curve, loss: float) -> float | None:
    """Return the x at which (x, loss) points reach a loss, or None if they never do.

    Interpolates linearly in log x. If the first point is already below the loss, returns its x.
    """
    if curve and curve[0][1] <= loss:
        return curve[0][0]
    for (x, before), (next_x, after) in pairwise(curve):
        if after <= loss < before:
            share = (before - loss) / (before - after)
            return math.exp(math.log(x) + share * (math.log(next_x) - math.log(x)))
    return None


def time_to_loss(
    line: Mapping[str, Any], curves: Sequence[Mapping[str, Any]], loss: float
) -> tuple[float | None, bool]:
    """Seconds until the mean worker's loss, and whether they are extrapolated; None for unknown."""
    own = [(point["seconds"], point["loss"]) for point in line["points"]]
    if (seconds := reaches(own, loss)) is not None:
        return seconds, False
    same = [other["points"] for other in curves if other["system"] == line["system"]]
    if not same or line["system"].startswith(WAIT_FOR_NOBODY):
        return None, False
    curve = [
        (points[0]["steps"], statistics.fmean(point["loss"] for point in points))
        for points in zip(*same, strict=True)
    ]
    steps = reaches(curve, loss)
    return (None if steps is None else steps * line["seconds_per_step"]), True


def without_line(
    lines: Sequence[dict[str, Any]], model: str, batch: int
) -> list[Mapping[str, Any]]:
    """Return the unshaped runs of the same workload."""
    work = (model, batch)
    same = [each for each in lines if (each.get("model", "2M"), each.get("batch", BATCH)) == work]
    return [each for each in same if "rate_mbit" not in each]


def measure(
    system: str, shape: Shape | None, marks: Sequence[int], seed: int, model: str, batch: int
) -> dict[str, Any]:
    """One run; its line with the time of a step."""
    line = run(system, seed=seed, marks=marks, shape=shape, model=model, batch=batch)
    last = line["points"][-1]
    per_step = round(last["seconds"] / last["steps"], 4)
    shaped = {"rate_mbit": shape.rate_mbit, "delay_ms": shape.delay_ms} if shape else {}
    work = {"model": model, "batch": batch}
    return {**line, "benchmark": "shaped_link", **work, "seconds_per_step": per_step, **shaped}


def recipe_of(system: str) -> str:
    """Return the recipe with which non-communicating workers take the same steps as `system`."""
    name, _, variant = system.partition(":")
    overrides = dict(item.split("=", 1) for item in variant.split(",") if item)
    default = MeshParameters().muon_scale if name == "shoal" else 0.0
    scale = float(overrides.get("muon_scale", default))
    return f":muon_scale={scale:g}" if scale else ""


def main() -> None:
    """Run the benchmark, and print and store each result."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--systems", nargs="+", required=True)
    parser.add_argument(
        "--rates", nargs="+", type=float, default=RATES_MBIT, help="Mbit/s; 0: unshaped"
    )
    parser.add_argument("--delay-ms", type=float, default=20.0, help="one-way delay")
    parser.add_argument("--batch", type=int, default=BATCH, help="sequences per step")
    parser.add_argument("--marks", nargs="+", type=int, default=[100, 200])
    parser.add_argument("--loss", type=float, default=2.2, help="target loss in nats per byte")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--model", choices=list(MODELS), default="2M")
    parser.add_argument("--data", type=Path, default=DATA)
    options = parser.parse_args()
    enter("benchmarks.shaped_link")
    work = options.seed, options.model, options.batch
    alone = {
        recipe: measure(f"alone{recipe}", None, [min(options.marks)], *work)
        for recipe in {recipe_of(system) for system in options.systems}
    }
    known = read_lines(CURVES) + read_lines(options.data)
    curves = without_line(known, options.model, options.batch)
    for rate in options.rates:
        shape = Shape(rate, options.delay_ms) if rate else None
        for system in options.systems:
            line = measure(system, shape, options.marks, *work)
            quiet = alone[recipe_of(system)]["seconds_per_step"]
            seconds, extrapolated = time_to_loss(line, curves, options.loss)
            line |= {
                "computing_share_of_time": round(min(1.0, quiet / line["seconds_per_step"]), 4),
                "loss_wanted": options.loss,
                "seconds_to_loss": None if seconds is None else round(seconds, 1),
                "extrapolated": extrapolated,
            }
            options.data.parent.mkdir(parents=True, exist_ok=True)
            with options.data.open("a") as file:
                file.write(json.dumps(line) + "\n")
            print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
