"""`python -m benchmarks.faults.modified_node FACTOR run DIR`: a node that scales its updates."""

import runpy
import sys

from shoal.aggregation.rules.exact_senders import ExactSender
from shoal.compression.residual import Residual

if __name__ == "__main__":
    factor, absorb = float(sys.argv.pop(1)), Residual.absorb
    Residual.absorb = lambda self, delta: absorb(self, factor * delta)  # type: ignore[method-assign]
    exactly = ExactSender.absorb
    ExactSender.absorb = lambda self, delta, *rest: exactly(self, factor * delta, *rest)  # type: ignore[method-assign]
    runpy.run_module("shoal.node", run_name="__main__")
