"""List the complete checkpoints of a node. checkpoint_dirs.py chooses among them."""

from contextlib import suppress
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
