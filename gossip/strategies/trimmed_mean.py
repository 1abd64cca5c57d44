"""The trimmed mean of each coordinate (Yin et al., 2018). Members count equally."""

from dataclasses import dataclass

import numpy as np

from shoal.gossip.strategies.strategy import Strategy, Values, mean_of, require_range


@dataclass
class TrimmedMean(Strategy):
    """The mean without the share `beta` of the lowest, and of the highest, values."""

    beta: float = 0.2
    coordinatewise = True

    def __post_init__(self) -> None:
        require_range("beta", self.beta, 0, 0.5)

    def aggregate(self, updates: Values, weights: Values) -> Values:
        trimmed = int(self.beta * len(updates))
        return mean_of(np.sort(updates, axis=0)[trimmed : len(updates) - trimmed])
