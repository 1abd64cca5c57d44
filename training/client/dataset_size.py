"""The number of examples that a program trains on, which is its weight in an exact round."""

from collections.abc import Mapping
from numbers import Integral
from typing import Any


def checked_size(size: object) -> int | None:
    """Return the `dataset_size` argument; raises ValueError unless it is a count or None."""
    if size is None:
        return None
    if isinstance(size, bool) or not isinstance(size, Integral) or int(size) < 1:
        raise ValueError(
            f"dataset_size must be a positive integer, such as len(dataset), not {size!r:.60}"
        )
    return int(size)


def size_of(loader: Any) -> int | None:
    """Return the number of examples in a data loader, or in a list or dict of them, if known."""
    if isinstance(loader, Mapping | list | tuple):
        sizes = [*map(size_of, loader.values() if isinstance(loader, Mapping) else loader)]
        return sum(filter(None, sizes)) if sizes and all(sizes) else None
    try:
        # SubsetRandomSampler uses only a part of the dataset.
        return len(getattr(loader.sampler, "indices", loader.dataset)) or None
    except (AttributeError, TypeError):
        return None
