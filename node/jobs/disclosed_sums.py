"""A node's record of what its analyses have disclosed, in the directory `releases`."""

from pathlib import Path

from shoal.analysis.memory import ROWS, Shelf
from shoal.analysis.request import STATS, Request
from shoal.node.common.atomic_files import locked, write_durably
from shoal.tables.errors import TableError

# Operators back it up under this name. Named releases are in `models`.
DIRECTORY = "releases"


def shelf_of(node: Path) -> Shelf:
    """Return the record of a node directory. It covers all datasets, whatever their names."""
    return Shelf(node / DIRECTORY, write_durably, locked)


def overlapping(node: Path, job: str, request: Request) -> list[str]:
    """Describe the other jobs that have disclosed sums of a request's columns."""
    columns, is_all = (
        {*map(str.lower, request.sources)},
        request.kind == STATS and not request.columns,
    )
    try:
        disclosures = shelf_of(node).disclosures()
    except TableError as error:
        return [error.local]
    found = []
    for each in (each for each in disclosures if each.job != job):
        disclosed = {name for part in each.parts for name in part.subjects} - {ROWS}
        if common := sorted(disclosed if is_all else disclosed & columns):
            found.append(f"job {each.name} on dataset {each.dataset}, in {', '.join(common):.200}")
    return found
