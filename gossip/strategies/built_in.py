"""The names of the built-in strategies."""

from shoal.gossip.strategies.diloco import DiLoCo
from shoal.gossip.strategies.fedadam import FedAdam
from shoal.gossip.strategies.fedavg import FedAvg
from shoal.gossip.strategies.fedprox import FedProx
from shoal.gossip.strategies.median import Median
from shoal.gossip.strategies.strategy import Strategy
from shoal.gossip.strategies.trimmed_mean import TrimmedMean

# The asynchronous rule of rule/clear.py and rule/masked.py. All other strategies have exact rounds.
DELTA_LOG = "delta-log"
FEDAVG = "fedavg"
BUILT_IN: dict[str, type[Strategy]] = {
    FEDAVG: FedAvg,
    "fedprox": FedProx,
    "fedadam": FedAdam,
    "diloco": DiLoCo,
    "trimmed-mean": TrimmedMean,
    "median": Median,
}
