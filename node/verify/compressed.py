"""Check compressed.json, the metadata that `shoal compress` writes with a model.

Nobody signs it, and distillation on somebody's data cannot be reproduced, so it proves nothing
about the weights. What can be checked is that its files are unchanged, and that the parent that it
names is a checkpoint which a mesh certified.
"""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from shoal.node.common.errors import DamagedError, one_line

FACTS = "compressed.json"
FACTS_BYTES_MAX = 1 << 20
NOT_PROVED = (
    "that its weights were derived from that parent: nobody signed them, and distillation "
    "cannot be reproduced"
)


@dataclass(frozen=True, slots=True)
class Compressed:
    """A compressed model's own claims. parent: mesh, height and root; None without certificate."""

    directory: Path
    parent: Mapping[str, Any] | None
    recipe: tuple[str, ...]
    facts: Mapping[str, Any]

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read the claims, and check that the files are those that they name; raises
        DamagedError."""
        path = directory / FACTS
        try:
            with path.open("rb") as file:
                facts = json.loads(file.read(FACTS_BYTES_MAX))
            parent, recipe, files = facts["parent"], facts["recipe"], facts["sha256"]
            if parent is not None:
                parent = {
                    "mesh": one_line(str(parent["mesh"])),
                    "height": int(parent["height"]),
                    "root": one_line(str(parent["root"])),
                }
            found = cls(directory, parent, tuple(one_line(str(step)) for step in recipe), facts)
            names = {Path(name).name: str(digest) for name, digest in files.items()}
        except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise DamagedError(f"{path} cannot be read: {error!r:.200}") from None
        for name, digest in names.items():
            try:
                with (directory / name).open("rb") as file:
                    same = hashlib.file_digest(file, "sha256").hexdigest() == digest
            except OSError as error:
                raise DamagedError(f"{error.filename}: {error.strerror}") from None
            if not same:
                raise DamagedError(f"{directory / name} does not match its hash in {FACTS}")
        return found

    def require_parent(self, *, mesh: bytes, height: int, root: bytes) -> None:
        """Raise DamagedError unless this is the parent."""
        expected = {"mesh": mesh.hex(), "height": height, "root": root.hex()}
        if self.parent != expected:
            claimed = "an uncertified model" if self.parent is None else _named(self.parent)
            raise DamagedError(
                f"the source recorded in {self.directory} is {claimed}, but the given checkpoint "
                f"is {_named(expected)}"
            )

    def to_json(self, *, parent_proved: bool) -> dict[str, Any]:
        """The claims as JSON."""
        return {
            "proved": False,
            "parent_proved": parent_proved,
            **self.facts,
            "not_proved": [NOT_PROVED],
        }

    def lines(self, *, parent_proved: bool) -> list[str]:
        """The claims as text, one fact per line."""
        parent = "a model without a certificate" if self.parent is None else _named(self.parent)
        return [
            f"compressed {self.directory}, whose weights match the hashes in {FACTS}",
            f"parent     {parent}",
            *(f"{'' if number else 'recipe':10} {step}" for number, step in enumerate(self.recipe)),
            *(["proved     that this parent is a certified checkpoint"] if parent_proved else []),
            f"not proved {NOT_PROVED}",
        ]


def _named(parent: Mapping[str, Any]) -> str:
    return f"checkpoint {parent['height']} of mesh {parent['mesh']}, root {parent['root']}"
