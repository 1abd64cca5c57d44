"""List the complete checkpoints of a node. checkpoint_dirs.py chooses among them."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import groupby
from pathlib import Path

# The weights file of a model that `shoal compress` has quantised.
GGUF_WEIGHTS = "model.gguf"
_WEIGHTS = (
    "model.safetensors",
    "model.safetensors.index.json",
    "adapter_model.safetensors",
    GGUF_WEIGHTS,
)


def checkpoint_directories(node: Path) -> dict[int, Path]:
    """All complete checkpoints in a node's directory by height, ascending."""
    found = {
        int(entry.name): entry
        for entry in (node / "checkpoints").glob("*")
        if entry.name.isascii() and entry.name.isdigit() and has_weights(entry)
    }
    return dict(sorted(found.items()))


def last_written_s(node: Path) -> float:
    """Return when a node last stored a checkpoint, in seconds since 1970, or 0."""
    for directory in reversed(checkpoint_directories(node).values()):
        with suppress(OSError):
            return directory.stat().st_mtime
    return 0.0


def has_weights(directory: Path) -> bool:
    """Whether a directory contains a model."""
    return any((directory / name).is_file() for name in _WEIGHTS)


def ranges(heights: Iterable[int]) -> str:
    """Return text such as "0, 10, 12 to 43"."""
    groups = groupby(enumerate(sorted(heights)), lambda each: each[1] - each[0])
    runs = ([height for _, height in group] for _, group in groups)
    return ", ".join(f"{run[0]} to {run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
