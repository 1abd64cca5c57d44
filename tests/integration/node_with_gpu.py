"""A slow node, and the training process keeps the residual as on a GPU, also without one."""

import sys

from shoal.node.daemon import daemon
from tests.support.slow_node import main

if __name__ == "__main__":
    daemon.place_of_residual = lambda train, genesis: "trainer"
    sys.exit(main())
