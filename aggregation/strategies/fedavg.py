"""FedAvg: the mean of the members' models, weighted by their examples (McMahan et al., 2017)."""

from shoal.aggregation.strategies.strategy import Strategy


class FedAvg(Strategy):
    """The weighted mean of the members' models."""

    coordinatewise = True
