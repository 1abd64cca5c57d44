"""The built-in strategies, by the names in recipe/recipe.py."""

from shoal.gossip.strategies.diloco import DiLoCo
from shoal.gossip.strategies.fedadam import FedAdam
from shoal.gossip.strategies.fedavg import FedAvg
from shoal.gossip.strategies.fedprox import FedProx
from shoal.gossip.strategies.median import Median
from shoal.gossip.strategies.strategy import Strategy
from shoal.gossip.strategies.trimmed_mean import TrimmedMean

BUILT_IN: dict[str, type[Strategy]] = {
    "fedavg": FedAvg,
    "fedprox": FedProx,
    "fedadam": FedAdam,
    "diloco": DiLoCo,
    "trimmed-mean": TrimmedMean,
    "median": Median,
}
