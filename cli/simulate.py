"""The command `shoal simulate`; simulate.py has the simulation itself."""

import csv
import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from shoal.cli.options import AsJson
from shoal.node.common.errors import UserError

if TYPE_CHECKING:
    from shoal.simulator.plan import SimulationPlan


Stragglers = Annotated[
    float, typer.Option(min=0.0, max=1.0, help="fraction of peers that are 5 times slower")
]
Fast = Annotated[
    float, typer.Option(min=0.0, max=1.0, help="fraction of peers that run 4 times as many steps")
]
EpochRounds = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="rounds between checkpoints; default: 5, or 20 for choco, gasloc, noloco and dpsgd",
    ),
]
NormaliseSteps = Annotated[
    bool,
    typer.Option(
        "--normalise-steps", help="rescale each peer's update to the standard number of local steps"
    ),
]


def simulate(
    strategy: Annotated[
        str,
        typer.Option(
            help="training algorithm: delta-log, fedavg, fedadam, diloco, trimmed-mean or median, "
            "as on real nodes, or one of the baselines "
            "choco (CHOCO-SGD), gasloc (GASLoC), noloco (NoLoCo), dpsgd "
            "(decentralized SGD) and isolated (no communication)"
        ),
    ] = "delta-log",
    peers: Annotated[int, typer.Option(min=2, max=1024, help="number of peers")] = 16,
    topology: Annotated[
        str, typer.Option(help="peer graph: ring, torus, exponential, random-regular or complete")
    ] = "random-regular",
    degree: Annotated[int, typer.Option(help="neighbours per peer in a random-regular graph")] = 4,
    rounds: Annotated[int, typer.Option(min=1, max=100_000, help="number of rounds")] = 50,
    local_steps: Annotated[int, typer.Option(min=1, help="AdamW steps per round")] = 10,
    density: Annotated[
        float | None,
        typer.Option(
            min=0.0002, max=1.0, help="fraction of the values that top-k compression keeps"
        ),
    ] = None,
    drop: Annotated[
        float, typer.Option(min=0.0, max=0.95, help="fraction of messages that are lost")
    ] = 0.0,
    churn: Annotated[
        float,
        typer.Option(
            min=0.0, max=0.9, help="fraction of peers that go offline between two checkpoints"
        ),
    ] = 0.0,
    stragglers: Stragglers = 0.0,
    epoch_rounds: EpochRounds = None,
    fast: Fast = 0.0,
    normalise_steps: NormaliseSteps = False,
    attack: Annotated[
        str,
        typer.Option(
            help="Byzantine attack: none, sign-flip, noise, ipm, alie, dissensus, or absent (the "
            "attackers do not take part)"
        ),
    ] = "none",
    attackers: Annotated[int, typer.Option(min=0, help="number of Byzantine peers")] = 0,
    robust: Annotated[
        str,
        typer.Option(
            help="defence against attacks. Every strategy accepts 'auto' and 'none'. The strategy "
            "delta-log also accepts 'clip' (clipping only), 'aligned' (clipping and trust "
            "scores, as in a real mesh) and 'trust' (peers first agree on each round's "
            "updates, then weight them by trust). The strategies choco, gasloc and dpsgd "
            "also accept 'cs+' and 'clipped-gossip'"
        ),
    ] = "auto",
    hidden: Annotated[int, typer.Option(min=4, max=4096, help="hidden size of the model")] = 64,
    seed: Annotated[int, typer.Option(min=0, help="random seed")] = 0,
    threads: Annotated[int, typer.Option(min=1, max=256, help="CPU threads to use")] = 1,
    out: Annotated[
        Path | None, typer.Option(help="directory for rounds.csv, summary.json and plots")
    ] = None,
    plots: Annotated[bool, typer.Option("--plots", help="write plots to --out")] = False,
    as_json: AsJson = False,
) -> None:
    """Simulate training with many peers.

    The simulation runs in one process and in virtual time, on the built-in text, but uses the real
    aggregation and compression code. It reports held-out losses in nats per character.

    Example: shoal simulate --peers 64 --drop 0.3 --out runs/simulated --plots
    """
    # Options named like a field of SimulationPlan go into it; the others only affect this process.
    chosen = dict(locals())
    from shoal.simulator.plan import SimulationPlan

    plan = SimulationPlan(
        **{name: chosen[name] for name in SimulationPlan.__dataclass_fields__ if name in chosen}
    )
    plan.check()
    if plots:
        from shoal.simulator.plots import require_matplotlib

        if out is None:
            raise UserError("--plots needs an output directory; add --out DIRECTORY")
        require_matplotlib()
    import torch

    torch.set_num_threads(threads)
    rows, summary = _simulate(plan, quiet=as_json)
    if out is not None:
        _write(out, rows, summary)
    if plots and out is not None:
        from shoal.simulator.plots import plot_run

        plot_run(rows, f"{strategy}, {peers} peers", out)
    if as_json:
        print(json.dumps({"summary": summary, "rounds": rows}))


def _simulate(
    plan: "SimulationPlan", *, quiet: bool
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    from shoal.simulator.simulate import World, summary_of

    world = World(plan)
    rows: list[dict[str, Any]] = []
    for measured in world.run():
        rows.append(asdict(measured))
        if not quiet and _should_print(measured.round, plan.rounds):
            print(_line(rows[-1]), flush=True)
    return rows, summary_of(plan, measured, world)


def _should_print(number: int, rounds: int) -> bool:
    return number in (1, rounds) or number % max(1, rounds // 10) == 0


def _line(row: dict[str, Any]) -> str:
    committed = row["loss_committed"]
    agreed = "" if committed is None else f"   checkpoint {committed:.4f}"
    return (
        f"round {row['round']:5d}   time {row['time']:6.0f}   loss {row['loss_individual']:.4f}   "
        f"averaged model {row['loss_mean']:.4f}{agreed}   disagreement "
        f"{row['consensus_relative']:.4f}   sent {row['bytes_per_peer'] / 1e6:9.3f} MB per peer"
    )


def _write(directory: Path, rows: list[dict[str, Any]], summary: dict[str, Any]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "rounds.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, fieldnames=list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
    text = json.dumps(summary, indent=2) + "\n"
    (directory / "summary.json").write_text(text)


def register(app: typer.Typer) -> None:
    """Add this command to the command line."""
    app.command()(simulate)
