"""Read TOML files with errors that name the line."""

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal.node.common.errors import UserError
from shoal.tables.toml_text import toml_value

_MAX_BYTES = 1 << 20


def read_toml(path: Path) -> dict[str, Any]:
    """Return the file's content; raises UserError with the file and line of a syntax error."""
    try:
        if path.stat().st_size > _MAX_BYTES:
            raise UserError(
                f"{path} is larger than 1 MiB and cannot be a Shoal configuration; check the path"
            )
        return tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except FileNotFoundError:
        raise UserError(
            f"{path} does not exist; create a mesh with `shoal init`, or join one with `shoal join`"
        ) from None
    except OSError as error:
        raise UserError(f"{path}: {error.strerror}; check the path and its permissions") from None
    except UnicodeDecodeError:
        raise UserError(
            f"{path} is not UTF-8 text; check the path, or save the file as UTF-8"
        ) from None
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise UserError(f"{path}: not valid TOML: {error}") from None


def line_of(path: Path, section: str, key: str) -> int | None:
    """Return the line of `key` in [section], or of the section itself if key is "".

    None for dotted and inline forms.
    """
    current = ""
    for number, line in enumerate(path.read_text(encoding="utf-8-sig").splitlines(), start=1):
        if header := re.match(r"\s*\[\s*([\w.-]+)\s*\]", line):
            current = header[1]
            if not key and current == section:
                return number
        elif assigned := re.match(r"\s*([\w.-]+)\s*=", line):
            here = (current, assigned[1]) if current else (assigned[1], "")
            if here == (section, key):
                return number
    return None


def merge(base: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Merge tables key by key; any other value in `over` replaces the one in `base`."""
    merged = dict(base)
    for key, value in over.items():
        below = merged.get(key)
        if isinstance(below, Mapping) and isinstance(value, Mapping):
            merged[key] = merge(below, value)
        else:
            merged[key] = value
    return merged


def nested(dotted: Mapping[str, object]) -> dict[str, dict[str, object]]:
    """Turn {"train.batch": 4} into tables: {"train": {"batch": 4}}."""
    nested: dict[str, dict[str, object]] = {}
    for name, value in dotted.items():
        section, _, key = name.partition(".")
        nested.setdefault(section, {})[key] = value
    return nested


def assignments(values: Mapping[str, object]) -> str:
    """Return settings for a sentence, as in `batch = 4, device = "cpu"`."""
    return ", ".join(f"{name} = {toml_value(value)}" for name, value in values.items())
