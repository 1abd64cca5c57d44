"""`shoal`, but each step of training also sleeps, as if it waited for a GPU.

For tests that are about what happens while nodes train. A tiny model would need hundreds of steps
for a round of a second, and take the CPU from all other tests.
"""

import sys
import time

from torch.optim.optimizer import register_optimizer_step_post_hook

from shoal.cli.entry import main as shoal

STEP_S = 0.2


def main() -> int:
    """The training process is forked, so it inherits the hook."""
    register_optimizer_step_post_hook(lambda *step: time.sleep(STEP_S))
    return shoal()


if __name__ == "__main__":
    sys.exit(main())
