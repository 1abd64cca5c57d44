"""What happened in a mesh, from the logs of its daemons. Times are seconds since 1970."""

import json
from collections import defaultdict
from collections.abc import Collection
from datetime import datetime
from itertools import pairwise
from typing import Any, NamedTuple


class Event(NamedTuple):
    """One line of a daemon's log."""

    time: float
    node: str
    fields: dict[str, Any]


class History:
    """The events of all daemons, which are identified by the names of their directories."""

    def __init__(self) -> None:
        self._events: defaultdict[str, list[Event]] = defaultdict(list)
        self._node_of_id: dict[str, str] = {}
        # When each daemon was killed or exited.
        self.ended: dict[str, float] = {}

    def add(self, node: str, line: bytes) -> None:
        """Record a line of a daemon's output, unless it is plain text."""
        try:
            fields = json.loads(line)
            name, time = fields["event"], datetime.fromisoformat(fields["timestamp"]).timestamp()
        except ValueError, KeyError, TypeError:
            return
        self._events[name].append(Event(time, node, fields))
        if name == "node.starting":
            self._node_of_id[fields["id"]] = node

    def events(self, name: str, start: float = 0, end: float = float("inf")) -> list[Event]:
        """The events of one name in a period."""
        return [each for each in self._events[name] if start < each.time <= end]

    def first(self, name: str, height: int = 0) -> dict[str, float]:
        """When each node first logged an event, for this height or a later one."""
        events = (each for each in self._events[name] if each.fields.get("height", 0) >= height)
        return {each.node: each.time for each in reversed([*events])}

    def commits(self, start: float = 0, end: float = float("inf")) -> list[Event]:
        """The checkpoints of a period, each at the time when the first member had written it."""
        events = sorted(self._events["checkpoint.committed"], key=lambda each: -each.time)
        earliest = {each.fields["height"]: each for each in events}
        return [each for _, each in sorted(earliest.items()) if start < each.time <= end]

    def longest_gap(self, start: float, end: float) -> float:
        """The longest time without a checkpoint, including those in progress at either end."""
        before = max((each.time for each in self.commits(end=start)), default=start)
        times = sorted([before, *(each.time for each in self.commits(start, end)), end])
        return max(later - earlier for earlier, later in pairwise(times))

    def has_equal_roots(self) -> bool:
        """Whether all members have computed the same root at every height so far."""
        roots = {
            (e.fields["height"], e.fields["root"]) for e in self.events("checkpoint.committed")
        }
        return len(roots) == len(dict(roots)) and not self.events("checkpoint.diverged")

    def deltas(self, start: float, end: float) -> dict[str, int]:
        """Count deltas over whole checkpoint intervals, so that as many are pending at each end."""
        commits = self.commits(start, end)
        if len(commits) > 1:
            start, end, commits = commits[0].time, commits[-1].time, commits[1:]
        published = self.events("round.published", start, end)
        return {
            "published": sum(each.fields["bytes"] > 0 for each in published),
            "committed": sum(each.fields["deltas"] for each in commits),
            "expired": sum(
                len(e.fields["rounds"]) for e in self.events("round.expired", start, end)
            ),
        }

    def false_alarms(self, name: str, start: float, end: float) -> int:
        """Count the events of this name that concern a peer whose daemon was running."""
        return sum(
            each.time < self.ended.get(self._peer(each), float("inf"))
            for each in self.events(name, start, end)
        )

    def detection_times(self, killed: Collection[str]) -> dict[str, list[float]]:
        """For each killed daemon, the seconds until each other member declared it dead."""
        delays: dict[str, dict[str, float]] = {node: {} for node in killed}
        for each in self.events("peer.dead"):
            if (peer := self._peer(each)) in delays and each.time >= self.ended[peer]:
                delays[peer].setdefault(each.node, each.time - self.ended[peer])
        return {node: sorted(seconds.values()) for node, seconds in delays.items()}

    def _peer(self, event: Event) -> str:
        return self._node_of_id.get(event.fields["peer"], "")
