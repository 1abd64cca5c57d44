"""Parse a change of the mesh parameters from the command line, and format the current ones.

aggregation/rules/mesh_parameters.py defines which ones can change, and parameters_in_force.py how.
"""

import tomllib
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

from shoal.aggregation.rules.mesh_parameters import CHANGEABLE, FIXED, MeshParameters
from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import nearest
from shoal.node.settings.parameters_in_force import differences


@dataclass(frozen=True, slots=True)
class MeshAnswer:
    """A node's reply about the mesh parameters. `decided` has those of the next epoch, if any."""

    epoch: int
    members: int
    in_force: MeshParameters
    decided: MeshParameters | None


def parse_settings(pairs: Iterable[str]) -> dict[str, str]:
    """Parse ["clip_factor=3"] to {"clip_factor": "3"}; raises UserError."""
    parsed: dict[str, str] = {}
    for pair in pairs:
        name, separator, text = pair.partition("=")
        if not (separator and name.strip() and text.strip()):
            raise UserError(f"--set {pair}: expected KEY=VALUE, such as --set clip_factor=3")
        parsed[name.strip()] = text.strip()
    return parsed


def answer_lines(answer: MeshAnswer) -> list[str]:
    """One line per parameter: its value, the next one, and why it is fixed if so."""
    upcoming = differences(answer.in_force, answer.decided) if answer.decided else {}
    effective = asdict(answer.in_force.worked_out(answer.members))
    lines = [f"parameters of validator epoch {answer.epoch} ({answer.members} members)"]
    for name, value in asdict(answer.in_force).items():
        note = f"  effective value {effective[name]:.4g}" if effective[name] != value else ""
        note = f"  next epoch: {upcoming[name]}" if name in upcoming else note
        note = f"  fixed: {FIXED[name]}" if name in FIXED else note
        lines.append(f"  {name:<22} {value!s:>12}{note}")
    return lines


def as_plain(answer: MeshAnswer) -> dict[str, Any]:
    """The reply as JSON."""
    effective = asdict(answer.in_force.worked_out(answer.members))
    return {**asdict(answer), "worked_out": effective, "changeable": CHANGEABLE}


def changed(mesh: MeshParameters, settings: Mapping[str, str]) -> MeshParameters:
    """Return `mesh` with these values from the command line; raises UserError."""
    values: dict[str, Any] = {name: _value(name, text) for name, text in settings.items()}
    after = replace(mesh, **values)
    if problems := after.problems():
        raise UserError(f"--set {problems[0]}")
    if after == mesh:
        raise UserError("nothing to change; the mesh already has these values")
    return after


def program_note(names: Collection[str]) -> str:
    """Return what a change of these parameters means for user programs, as a further sentence."""
    if "learning_rate" in names:
        return (
            ". A program has its own optimiser, so learning_rate has no effect on it unless it "
            "reads mesh.learning_rate"
        )
    owned = " and ".join(name for name in ("warmup_tokens", "schedule_tokens") if name in names)
    return f". A program has its own schedule, so {owned} has no effect on it" if owned else ""


def _value(name: str, text: str) -> int | float | bool:
    if name in FIXED:
        raise UserError(
            f"--set {name}: this parameter cannot change after the mesh is created: {FIXED[name]}"
        )
    if name not in CHANGEABLE:
        raise UserError(
            f"--set {name}: no changeable parameter has that name; "
            f"did you mean {nearest(name, CHANGEABLE)}?"
        )
    default = getattr(MeshParameters(), name)
    is_integer = isinstance(default, int)
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        value = None
    if isinstance(default, bool):
        if not isinstance(value, bool):
            raise UserError(f"--set {name}={text}: the value must be true or false")
        return value
    if isinstance(value, bool) or not isinstance(value, int if is_integer else (int, float)):
        raise UserError(
            f"--set {name}={text}: the value must be {'an integer' if is_integer else 'a number'}"
        )
    with suppress(OverflowError):
        return int(value) if is_integer else float(value)
    # Outside every range, so the range check reports it.
    return int(value)
