"""Stratified sampling without replacement."""

import numpy as np
from numpy.typing import NDArray


def stratified_order(strata: NDArray[np.int64], random: np.random.Generator) -> NDArray[np.int64]:
    """Return a random permutation in which the items of each stratum are evenly spaced.

    `strata` has the number of each item's stratum.
    """
    order, sizes = random.permutation(len(strata)), np.bincount(strata)
    order = order[np.argsort(strata[order], kind="stable")]
    ranks = np.arange(len(order)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    positions = (ranks + np.repeat(random.random(len(sizes)), sizes)) / np.repeat(sizes, sizes)
    return order[np.argsort(positions)]
