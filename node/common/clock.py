"""The clock for signed timestamps, and a time limit that `shoal status` needs without NumPy."""

import time

# The longest time that a delta waits for a checkpoint in a finite run.
CHECKPOINT_S = 150.0


def now_ms() -> int:
    """Milliseconds since 1970."""
    return time.time_ns() // 1_000_000
