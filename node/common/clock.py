"""The clock for signed timestamps, and a time limit that `shoal status` needs without NumPy."""

import time
from datetime import UTC, datetime

# The longest time that a delta waits for a checkpoint in a finite run.
CHECKPOINT_S = 150.0


def now_ms() -> int:
    """Milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def time_text(seconds: float) -> str:
    """Format a time in the same way at every site. Such texts sort in order."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"
