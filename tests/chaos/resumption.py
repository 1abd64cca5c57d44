"""How soon commits resume after each fault.

Nothing can be committed while no quorum of nodes is up and connected, so the clock of a fault
starts when there is one again. A node that was ended is up once it answers.
"""

from collections.abc import Iterable, Sequence

from shoal.consensus.quorum import quorum
from tests.chaos.inject import Happening
from tests.chaos.network import conditions_of
from tests.chaos.schedule import AWAY, FORGETFUL

Stretch = tuple[float, float]


def resumed_after(
    happenings: Sequence[Happening], commits: Iterable[float], nodes: int, until: float
) -> dict[str, float]:
    """The longest time from the end of a fault to the next commit, by the kind of the fault.

    commits: when each was first seen; until: the end of the run.
    """
    times, able = sorted(commits), able_stretches(happenings, nodes, until)
    longest: dict[str, float] = {}
    for happening in happenings:
        # The first stretch after the fault in which something could be committed.
        left = next(((max(a, happening.ended), b) for a, b in able if b > happening.ended), None)
        if left is None:
            continue
        start, end = left
        resumed = next((time for time in times if time >= start), until)
        # Where a quorum went away again before, it took at least so long.
        took = min(resumed, end) - start
        kind = happening.fault.kind
        longest[kind] = max(longest.get(kind, 0.0), took)
    return longest


def able_stretches(happenings: Sequence[Happening], nodes: int, until: float) -> list[Stretch]:
    """When a quorum was up and connected."""
    moments = {moment for each in happenings for moment in (each.began, each.ended, each.up)}
    edges = sorted(moment for moment in moments if moment < until)
    able: list[Stretch] = []
    for start, end in zip(edges, [*edges[1:], until], strict=True):
        active = [
            each
            for each in happenings
            if each.began <= start < (each.up if each.fault.kind in AWAY else each.ended)
        ]
        if not _has_quorum(active, nodes):
            continue
        if able and able[-1][1] == start:
            start = able.pop()[0]
        able.append((start, end))
    return able


def _has_quorum(active: list[Happening], nodes: int) -> bool:
    faults = [each.fault for each in active]
    up = set(range(nodes))
    for fault in faults:
        if fault.kind in (*AWAY, *FORGETFUL, "pause"):
            up -= set(fault.nodes)
    cut = [pair for pair, condition in conditions_of(faults).items() if condition.blocked]
    while apart := [pair for pair in cut if up.issuperset(pair)]:
        # Whoever has lost the most links is left out first.
        ends = [node for pair in apart for node in pair]
        up.remove(max(sorted(up), key=ends.count))
    return len(up) >= quorum(nodes)
