"""`shoal compress`: a smaller model, measured."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from shoal.node.commands.options import AsJson, Device, answer
from shoal.node.common.errors import UserError
from shoal.node.common.progress import progress_bar
from shoal.node.common.terminal import size

UNITS = {"kB": 10**3, "MB": 10**6, "GB": 10**9}
_SIZE = re.compile(rf"(\d+(?:\.\d+)?)\s*(x|{'|'.join(UNITS)})")


def compress(
    directory: Annotated[
        Path, typer.Argument(help="a checkpoint, a node's directory, or a model of transformers")
    ],
    target: Annotated[Path, typer.Argument(help="the directory to create")],
    to: Annotated[
        str | None,
        typer.Option(help="how much smaller, like 6x, or a size, like 500kB; default: fewer bits"),
    ] = None,
    quantize: Annotated[
        str | None,
        typer.Option(help="f32, bf16, or a precision of `shoal export`; default: as --to needs it"),
    ] = None,
    prune: Annotated[
        float,
        typer.Option(min=0, max=0.99, help="share of the parameters to remove, by smaller sizes"),
    ] = 0.0,
    low_rank: Annotated[
        float,
        typer.Option(min=0, max=0.99, help="share to remove, by low-rank factors"),
    ] = 0.0,
    zeros: Annotated[
        float, typer.Option(min=0, max=0.99, help="share of the values to set to zero")
    ] = 0.0,
    data: Annotated[
        str | None,
        typer.Option(help="text to learn from, as for `shoal init`; default: the node's own"),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(min=0, help="steps of distillation; default: as many as take two minutes"),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="seed for the order of the text")] = 0,
    base: Annotated[
        Path | None, typer.Option(help="base model of adapters, which are merged with it")
    ] = None,
    device: Device = None,
    trust: Annotated[
        str | None, typer.Option(metavar="MESH", help="mesh id in hex, or a genesis.json")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Make a model smaller, and measure what that costs.

    It gets fewer bits, and smaller sizes where that is not enough; then it learns from its parent
    on local text. Ctrl-C ends the learning, and what was learned is written. Without --to, options
    like --prune are all that is done.

    Example: shoal compress runs/mesh/node0 runs/small --to 6x
    """
    if prune and to is not None:
        raise UserError("--to decides how much to prune; omit --prune")
    # Read before torch is loaded, which takes seconds.
    wanted_size = None if to is None else parse_size(to)
    with progress_bar("loading"):
        from shoal.node.models.compress import CompressOptions
        from shoal.node.models.compress import compress as make
        from shoal.node.verify.verify import trusted_mesh

        made = make(
            directory,
            target,
            CompressOptions(
                size=wanted_size,
                precision=quantize,
                prune=prune,
                low_rank=low_rank,
                zeros=zeros,
                steps=steps,
            ),
            data=data,
            base=base,
            trust=trusted_mesh(trust) if trust is not None else None,
            device=device or "auto",
            seed=seed,
        )
    before, after = made.facts["bytes"]["parent"], made.facts["bytes"]["here"]
    loss, of_parent = (made.facts["held_out_loss"][name] for name in ("here", "parent"))
    lines = [
        f"{made.file}: {size(after)}, {before / after:.1f} times smaller",
        f"held-out loss {loss:.3f} nats per token, its parent's is {of_parent:.3f}",
        *made.facts["recipe"],
    ]
    answer({"directory": str(target), **made.facts}, lines, as_json=as_json)


def parse_size(text: str) -> Callable[[int], float]:
    """Parse 6x or 500kB to the bytes to reach, given those of the parent; raises UserError."""
    found = _SIZE.fullmatch(text)
    if found is None or not float(found[1]):
        raise UserError(f"--to {text}: write 6x for a sixth, or a size like 500kB or 90MB")
    number = float(found[1])
    if found[2] == "x":
        return lambda parent: parent / number
    return lambda parent: number * UNITS[found[2]]


def register(app: typer.Typer) -> None:
    """Add this command to the command line."""
    app.command()(compress)
