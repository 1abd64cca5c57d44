"""Find the node directory that a stored checkpoint or result belongs to."""

from pathlib import Path

GENESIS = Path("genesis", "genesis.json")
# A node's folder of jobs, and the file in which each has its id (jobs/places.py).
JOBS, ID_FILE = "jobs", "job.id"


def enclosing_node(path: Path, *folders: str) -> Path | None:
    """Return the nearest node directory that has `path` below one of these of its folders."""
    # The path may be a link into a node, and the node's folder may be a link to another disk.
    parents = (*path.resolve().parents, *path.absolute().parents)
    nodes = (each.parent for each in parents if each.name in folders)
    return next((node for node in nodes if (node / GENESIS).is_file()), None)
