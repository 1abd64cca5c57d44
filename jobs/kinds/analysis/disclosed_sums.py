"""A node's record of what its analyses have disclosed, in the directory `releases`."""

from pathlib import Path

from shoal.analysis.memory import Shelf
from shoal.node.common.atomic_files import locked, write_durably

# Operators back it up under this name. Named releases are in `models`.
DIRECTORY = "releases"


def shelf_of(node: Path) -> Shelf:
    """Return the record of a node directory. It covers all datasets, whatever their names."""
    return Shelf(node / DIRECTORY, write_durably, locked)
