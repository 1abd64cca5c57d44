"""Adaptive timeouts, based on measured round trips.

A deadline is the median of the last round trips plus K times their median absolute deviation, so
that a slow or jittery connection gets the time it needs and a fast one no more than it needs. The
constants below bound the learned values, and one setting (`patience`) scales everything.

A node must not blame others for its own slowness. Time during which this process was stalled does
not count (`AwakeClock`), and each sign of a stall makes the node wait longer for all others
(`LocalHealth`, Lifeguard: Dadgar et al. 2018, section 3.1).
"""

import math
from collections import deque
from statistics import median

# A MAD of normal noise is 0.67 sigma: 6 of them are 4 sigma.
DEVIATIONS = 6.0
SAMPLES = 32
# Fewer samples do not show the spread.
SAMPLES_MIN = 4
# Below the minimum one measures the operating system's scheduler; above the maximum a connection is
# useless. The one in between applies until there are samples.
DEADLINE_MIN_S = 0.2
DEADLINE_FIRST_S = 1.0
DEADLINE_MAX_S = 3.0
# A live process may stall for 2 s (garbage collection, a swapped-out page, a suspended disk), and
# its refutation takes time to arrive. The maximum applies however long its earlier silences lasted.
SILENCE_MIN_S = 3.5
SILENCE_MAX_S = 30.0
# A closed link is restored within two attempts of the dialler and five round trips: TCP, TLS
# (two), both handshake frames.
RECONNECT_S = 0.6
RECONNECT_ROUND_TRIPS = 5
# How much longer a suspicion lasts with no confirmation than with all of them.
UNCONFIRMED_FACTOR = 2.0
# A tick is due every 0.1 s; a gap longer than this means that the process was stalled.
GAP_MAX_S = 0.3
HEALTH_MAX = 8


class RoundTrips:
    """The last round trips to one peer, in seconds."""

    def __init__(self, elsewhere: "RoundTrips | None" = None) -> None:
        """elsewhere: round trips to all peers, used until there are SAMPLES_MIN to this one."""
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._elsewhere = elsewhere

    def add(self, seconds: float) -> None:
        """Add a measured round trip."""
        self._samples.append(max(0.0, seconds))
        if self._elsewhere is not None:
            self._elsewhere.add(seconds)

    @property
    def median_s(self) -> float | None:
        """The median; None before the first sample."""
        return median(self._samples) if self._samples else None

    @property
    def usual_s(self) -> float | None:
        """Median + K x MAD, above nearly all round trips; None before SAMPLES_MIN samples."""
        if len(self._samples) < SAMPLES_MIN:
            return self._elsewhere.usual_s if self._elsewhere is not None else None
        middle = median(self._samples)
        return middle + DEVIATIONS * median(abs(each - middle) for each in self._samples)

    def deadline_s(self) -> float:
        """How long to wait for an answer, before scaling by patience and health."""
        usual = self.usual_s
        if usual is None:
            return DEADLINE_FIRST_S
        return min(DEADLINE_MAX_S, max(DEADLINE_MIN_S, usual))


class LocalHealth:
    """Lifeguard's multiplier for deadlines, from 1 (healthy) to 9 (often late itself)."""

    def __init__(self) -> None:
        self._score = 0

    @property
    def factor(self) -> int:
        """The multiplier."""
        return 1 + self._score

    def worse(self) -> None:
        """This node was late, was suspected, or got no answer from its relays."""
        self._score = min(HEALTH_MAX, self._score + 1)

    def better(self) -> None:
        """An answer came in time."""
        self._score = max(0, self._score - 1)


class AwakeClock:
    """Counts the seconds that this process was running, without those in which it was stalled."""

    def __init__(self) -> None:
        self.awake_s = 0.0
        self.late_s = 0.0
        self._last: float | None = None

    def advance(self, now: float) -> float:
        """Advance to `now`, a monotonic time; returns the seconds that this step is late."""
        gap = 0.0 if self._last is None else max(0.0, now - self._last)
        self._last = now
        late = max(0.0, gap - GAP_MAX_S)
        self.awake_s += gap - late
        self.late_s += late
        return late


def suspicion_timeout_s(minimum_s: float, confirmations: int, expected: int) -> float:
    """How long a suspicion lasts: shorter with each confirmation (Lifeguard, section 3.2).

    maximum - (maximum - minimum) x log(C + 1) / log(K + 1), down to the minimum when all K
    expected confirmations are in.
    """
    if expected <= 0 or confirmations >= expected:
        return minimum_s
    share = math.log(confirmations + 1) / math.log(expected + 1)
    return minimum_s * (UNCONFIRMED_FACTOR - (UNCONFIRMED_FACTOR - 1) * share)


def silence_allowed_s(deadline_s: float, longest_false_s: float) -> float:
    """How long a member may be silent, based on earlier silences from which it recovered."""
    learned = max(4 * deadline_s, 1.5 * longest_false_s)
    return min(SILENCE_MAX_S, max(SILENCE_MIN_S, learned))


def reconnect_allowed_s(usual_s: float | None) -> float:
    """How long the link to a living member may be down, given its usual round trip."""
    round_trip = DEADLINE_FIRST_S if usual_s is None else usual_s
    return RECONNECT_S + RECONNECT_ROUND_TRIPS * min(round_trip, DEADLINE_MAX_S)
