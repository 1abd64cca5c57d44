"""Presets: TOML files with the settings that differ from the defaults, applied once to a new node.

Five tables go into the genesis: [mesh] and [recipe] say how all members train, [lora] has the
adapters to train, [privacy] the privacy guarantees, and [access] who may download and join. The
rest is written to node.toml, where the operator can change it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import ValidationError

import shoal
from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import (
    CONFIG_NAME,
    Settings,
    load_settings,
    nearest,
    setting_names,
    write_settings,
)
from shoal.node.settings.toml_file import read_toml

# The tables that apply only when a mesh is created.
SHARED = ("mesh", "recipe", "lora", "access")
OWN = Path(shoal.__file__).parent / "configs"


@dataclass(frozen=True, slots=True)
class Preset:
    """The contents of a preset file."""

    mesh: Mapping[str, Any] = field(default_factory=dict)
    # By dotted name, like {"gossip.degree": 6}.
    settings: Mapping[str, Any] = field(default_factory=dict)
    lora: Mapping[str, Any] = field(default_factory=dict)
    privacy: Mapping[str, Any] = field(default_factory=dict)
    access: Mapping[str, Any] = field(default_factory=dict)
    recipe: Mapping[str, Any] = field(default_factory=dict)


def load_preset(path: Path | None) -> Preset:
    """Read and check a preset, given as a file or the name of a built-in one.

    None gives an empty preset. Raises UserError.
    """
    if path is None:
        return Preset()
    # A directory that happens to have a preset's name is ignored.
    if not path.exists() or path.is_dir():
        names = sorted(each.stem for each in OWN.glob("*.toml"))
        if str(path) not in names:
            raise UserError(
                f"--preset {path}: no such file; the built-in presets are {', '.join(names)}"
            )
        path = OWN / f"{path}.toml"
    content = read_toml(path)
    for name in (*SHARED, "privacy"):
        if not isinstance(content.get(name, {}), dict):
            raise UserError(
                f"{path}: {name} must be a table; write [{name}] with its keys below it"
            )
    shared = {name: content.pop(name, {}) for name in (*SHARED, "privacy")}
    settings = flatten(content)
    check_names(f"{path}: ", settings, setting_names())
    try:
        Settings(**content)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        name = ".".join(map(str, first["loc"][:2]))
        raise UserError(f"{path}: {name}: {first['msg']}, not {first['input']!r}") from None
    return Preset(settings=settings, **shared)


def planned_settings(preset: Path | None, flags: Mapping[str, object]) -> Settings:
    """Load the settings of a future node, apart from its directory; raises UserError."""
    return load_settings(None, {**load_preset(preset).settings, **flags})


def with_preset(
    preset: Preset, values: Mapping[str, Any], flags: Mapping[str, object] | None = None
) -> dict[str, Any]:
    """Merge by dotted name: the preset, then `values`, then the flags."""
    given = {name: value for name, value in (flags or {}).items() if value is not None}
    return {**preset.settings, **values, **given}


def apply_preset(
    preset: Preset, directory: Path, flags: Mapping[str, object] | None = None
) -> None:
    """Write the preset's settings to directory/node.toml; existing values take precedence.

    `flags`, keyed by dotted name, override existing values and so persist across restarts.
    """
    path = directory / CONFIG_NAME
    before = flatten(read_toml(path))
    values = with_preset(preset, before, flags)
    if values != before:
        write_settings(directory, values)


def check_names(where: str, names: Iterable[str], known: Iterable[str]) -> None:
    """Raise UserError for the first unknown name, with the nearest known one."""
    known = list(known)
    for name in names:
        if name not in known:
            raise UserError(
                f"{where}{name}: there is no such setting; did you mean {nearest(name, known)}?"
            )


def flatten(content: Mapping[str, Any]) -> dict[str, Any]:
    """Turn {"node": {"listen": x}} into {"node.listen": x}."""
    flat: dict[str, Any] = {}
    for section, table in content.items():
        if isinstance(table, Mapping):
            flat.update({f"{section}.{key}": value for key, value in table.items()})
        else:
            flat[section] = table
    return flat
