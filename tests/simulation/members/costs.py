"""What a member's work costs in CPU time, and the processor that pays for it."""

import heapq
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Costs:
    """Seconds of one core. The defaults are those of a slow core and 262,144 parameters.

    frame_s, call_s: for a frame of a link and for a gRPC call, on each side; entry_s: for each
    vote, liveness record, delta or summarised member that a frame names; timer_s: for waking up;
    delta_s: for checking, storing and adding a delta; checkpoint_s: for writing one.
    """

    frame_s: float = 1e-3
    entry_s: float = 2e-5
    call_s: float = 4e-3
    timer_s: float = 1e-3
    delta_s: float = 5e-3
    checkpoint_s: float = 0.1


class Processor:
    """Cores that run the work of their processes in turns. A test may change `speed`."""

    def __init__(self, cores):
        self.speed = 1.0
        self._free_at = [0.0] * cores

    def run(self, now, seconds):
        """Queue a piece of work for the next free core; returns when it ends."""
        end = max(now, self._free_at[0]) + seconds / self.speed
        heapq.heapreplace(self._free_at, end)
        return end
