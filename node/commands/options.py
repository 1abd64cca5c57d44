"""Options that several commands share, and how --set is read."""

import contextlib
import json
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Annotated

import typer

from shoal.node.common.errors import UserError

Target = Annotated[
    str, typer.Argument(help="a node's directory, or host:port of its Inspect service")
]
AsJson = Annotated[bool, typer.Option("--json", help="print JSON")]
Overrides = Annotated[
    list[str], typer.Option("--set", metavar="KEY=VALUE", help="a setting, like train.batch=4")
]
PresetFile = Annotated[
    Path | None, typer.Option("--preset", help="a file to start from, or lan, local or wan")
]
UntilDone = Annotated[
    bool, typer.Option("--until-done", help="stop once all text has been learned, and say how well")
]
Device = Annotated[str | None, typer.Option(help="auto, cpu, cuda or cuda:N")]


JoinPort = Annotated[
    str | None, typer.Argument(help="host:port of a member's join port; default: the inviter's")
]
TrustId = Annotated[
    str | None,
    typer.Option("--trust-id", metavar="ID", help="id of the node at ADDRESS, if another"),
]


def parse_overrides(pairs: Sequence[str]) -> dict[str, object]:
    """Parse ["train.batch=4"] to {"train.batch": 4}; a value that is not TOML is a string."""
    # Imported here, since `shoal verify` loads none of the code that it checks.
    from shoal.gossip.rule.mesh_parameters import MeshParameters

    parsed: dict[str, object] = {}
    for pair in pairs:
        name, separator, text = pair.partition("=")
        section, dot, key = name.strip().partition(".")
        if section in {each.name for each in fields(MeshParameters)}:
            raise UserError(f"--set {pair}: all members share it; for a new mesh: mesh.{pair}")
        if not (separator and dot and section and key):
            raise UserError(f"--set {pair}: write section.key=value, like --set train.batch=4")
        value: object = text
        with contextlib.suppress(tomllib.TOMLDecodeError):
            value = tomllib.loads(f"value = {text}")["value"]
        parsed[name.strip()] = value
    return parsed


def answer(facts: Mapping[str, object], lines: Sequence[str], *, as_json: bool) -> None:
    """Print a command's result: as JSON, or as lines of text."""
    print(json.dumps(facts, indent=2, allow_nan=False) if as_json else "\n".join(lines), flush=True)
