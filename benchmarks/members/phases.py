"""The phases that a mesh goes through. Each yields its results."""

import random
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from benchmarks.federated.results import Result
from benchmarks.members.mesh import Daemon, Mesh, process_trees
from benchmarks.members.program import distance
from benchmarks.members.starvation import starve
from benchmarks.members.usage import cpu_percent, cpu_seconds, memory_mib, spread, statuses, traffic


@dataclass
class Phases:
    """The phases, with the options that they share."""

    mesh: Mesh
    chance: random.Random
    # New members start one second apart, or closer so that all start within `spread_s`.
    spread_s: float
    # The length of one starvation, and the time between two replacements of members.
    period_s: float
    # The longest wait for members to join or for the mesh to recover.
    timeout_s: float

    def start(self) -> None:
        """Start the validators, and wait until all have the first checkpoint."""
        self.mesh.create()
        if self._held_by_all(1, self.timeout_s) is None or self.mesh.exited:
            raise SystemExit(f"the validators did not start; see the logs in {self.mesh.directory}")

    def round(self, seconds: float) -> Iterator[Result]:
        """Set the length of the programs' next rounds."""
        self.mesh.round_s = seconds
        yield from ()

    def hold(self, seconds: float) -> Iterator[Result]:
        """Keep the mesh running, and list its daemons for a profiler."""
        for each in self.mesh.running:
            role = "validator" if each.votes else "member"
            print(each.process.pid, role, each.directory, file=sys.stderr, flush=True)
        self.mesh.wait(seconds)
        yield from ()

    def grow(self, size: float) -> Iterator[Result]:
        """Start new members until the mesh has this size."""
        mesh, count = self.mesh, int(size) - len(self.mesh.running)
        if count <= 0:
            return
        mesh.invite(count)
        start = time.time()
        new = self._start_members(count)
        joined = self._await_members(new)
        end = time.time()
        yield {
            "started": count,
            "joined": len(joined),
            "all_joined_s": round(max(joined.values()) - start, 1)
            if len(joined) == count
            else None,
            "join_s": spread(at - new[name] for name, at in joined.items()),
        } | self._health(start, end)

    def measure(self, seconds: float) -> Iterator[Result]:
        """Measure progress and cost. No daemon is asked anything during the period."""
        mesh = self.mesh
        status = statuses(mesh.running)
        cpu, own_cpu, start = cpu_seconds(mesh.running), time.process_time(), time.time()
        mesh.wait(seconds)
        own_cpu, cpu_after, end = (
            time.process_time() - own_cpu,
            cpu_seconds(mesh.running),
            time.time(),
        )
        figures = {"cpu_percent": cpu_percent(cpu, cpu_after, end - start)}
        figures |= memory_mib(mesh.running) | traffic(status, statuses(mesh.running))

        def cost(daemons: list[Daemon]) -> Result:
            return {
                figure: spread(values[each.name] for each in daemons if each.name in values)
                for figure, values in figures.items()
            }

        yield self._health(start, end) | {
            "member": cost([each for each in mesh.running if not each.votes]),
            "validator": cost([each for each in mesh.running if each.votes]),
            "statuses_missing": len(mesh.running) - len(figures["sent_per_s"]),
            "all_daemons_cpu_percent": round(sum(figures["cpu_percent"].values()), 1),
            "benchmark_cpu_percent": round(100 * own_cpu / (end - start), 1),
        }

    def starve(self, times: float) -> Iterator[Result]:
        """Take the CPU away from all daemons, and measure how soon the mesh recovers."""
        mesh, history = self.mesh, self.mesh.history
        for run in range(1, int(times) + 1):
            processes = [each for tree in process_trees(mesh.running).values() for each in tree]
            cpu, start = cpu_seconds(mesh.running), time.time()
            starve(processes, self.period_s)
            end, cpu_after = start + self.period_s, cpu_seconds(mesh.running)
            mesh.wait(self.timeout_s, partial(history.commits, end))
            resumed = held = None
            if commits := history.commits(end):
                resumed = round(commits[0].time - end, 1)
                held = self._held_by_all(commits[0].fields["height"], self.timeout_s)
            # Damage can show late, and the next run should begin with a mesh in its normal state.
            mesh.wait(mesh.interval_s)
            yield {
                "run": run,
                "starved_s": self.period_s,
                "starved_cpu_percent": spread(cpu_percent(cpu, cpu_after, end - start).values()),
                "checkpoints_while_starved": len(history.commits(start, end)),
                "resumed_s": resumed,
                "held_by_all_s": None if held is None else round(held - end, 1),
            } | self._health(start, time.time())

    def churn(self, times: float) -> Iterator[Result]:
        """Repeatedly kill a tenth of the mesh, all non-voting, and start as many new members."""
        mesh, killed, new = self.mesh, list[str](), dict[str, float]()
        count = max(1, round(len(mesh.running) / 10))
        mesh.invite(count * int(times))
        start = time.time()
        for period in range(1, int(times) + 1):
            members = [each for each in mesh.running if not each.votes]
            victims = self.chance.sample(members, min(count, len(members)))
            mesh.kill(victims)
            killed += [each.name for each in victims]
            new |= self._start_members(len(victims))
            mesh.wait(start + period * self.period_s - time.time())
        joined = self._await_members(new)
        delays = mesh.history.detection_times(killed).values()
        yield {
            "period_s": self.period_s,
            "killed": len(killed),
            "joined": len(joined),
            "join_s": spread(at - new[name] for name, at in joined.items()),
            "never_detected": sum(not each for each in delays),
            "first_detection_s": spread(each[0] for each in delays if each),
            "detection_s": spread(seconds for each in delays for seconds in each),
            "detected_by": spread(map(len, delays)),
        } | self._health(start, time.time())

    def _start_members(self, count: int) -> dict[str, float]:
        """Return when each new member was started."""
        started, first = {}, time.time()
        for index in range(count):
            self.mesh.wait(first + index * min(1, self.spread_s / count) - time.time())
            started[self.mesh.join().name] = time.time()
        return started

    def _await_members(self, new: dict[str, float]) -> dict[str, float]:
        """Wait until each new daemon is a member or has ended; returns when those became one."""
        history = self.mesh.history
        self.mesh.wait(
            self.timeout_s,
            lambda: new.keys() <= {*history.first("membership.granted"), *history.ended},
        )
        return {name: at for name, at in history.first("membership.granted").items() if name in new}

    def _held_by_all(self, height: int, timeout_s: float) -> float | None:
        """When the last running daemon had this checkpoint or a later one; None if one has not."""
        if not self.mesh.wait(timeout_s, lambda: not self._behind(height)):
            return None
        held = self.mesh.history.first("checkpoint.committed", height)
        return max((held[each.name] for each in self.mesh.running), default=None)

    def _behind(self, height: int) -> int:
        held = self.mesh.history.first("checkpoint.committed", height)
        return sum(each.name not in held for each in self.mesh.running)

    def _health(self, start: float, end: float) -> Result:
        """The figures that every phase reports."""
        mesh, history = self.mesh, self.mesh.history
        mesh.poll()
        height = history.commits(end=end)[-1].fields["height"]
        self._held_by_all(height, mesh.interval_s)
        gap_s = history.longest_gap(start, end)
        return {
            "members": len(mesh.running),
            "round_s": mesh.round_s,
            "seconds": round(end - start, 1),
            "checkpoints": len(history.commits(start, end)),
            "expected_checkpoints": round((end - start) / mesh.interval_s, 1),
            "longest_gap_s": round(gap_s, 1),
            "longest_gap_intervals": round(gap_s / mesh.interval_s, 2),
            "deltas": history.deltas(start, end),
            "height": height,
            "members_behind": self._behind(height),
            "equal_roots": history.has_equal_roots(),
            "false_suspicions": history.false_alarms("peer.suspect", start, end),
            "false_deaths": history.false_alarms("peer.dead", start, end),
            "exited": dict(mesh.exited),
            "distance": round(distance(mesh.directory / "node0"), 4),
        }
