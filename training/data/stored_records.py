"""Start a node whose ?record= an earlier version accepted although it could not follow it.

The commands that set up a node refuse such data. A node of an older mesh must still start, so it
groups as much as it can and reports the rest as a fallback.
"""

from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from shoal.training.data.records import Leniency, RecordError
from shoal.training.errors import fall_back

T = TypeVar("T")


class Session(Protocol):
    """The part of SessionConfig that says how a node has trained so far."""

    privacy: Any
    spent: list[Any]


def read_at_start(
    settings: Session, read: Callable[[Leniency], T], records: Callable[[T], int]
) -> T:
    """Read data as strictly as possible. `records` counts the records that are trained on."""
    try:
        data = read(Leniency.NONE)
    except RecordError as error:
        try:
            data = read(Leniency.STRAYS)
        except RecordError:
            data = read(Leniency.NO_FOLDERS)
        fall_back(f"?record= does not apply to all of the data: {error}")
    # Only a node that counted its files as records can have trained with a lot that is too large.
    privacy = settings.privacy
    if privacy and settings.spent and not privacy.full_batch and records(data) < privacy.lot:
        by_file = read(Leniency.NO_FOLDERS)
        if records(by_file) >= privacy.lot:
            fall_back(
                "?record= has no effect, so epsilon holds for one file and not for one person: "
                "there are fewer folders than privacy.lot; create a mesh with a lower privacy.lot"
            )
            return by_file
    return data
