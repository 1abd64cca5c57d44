"""The CPU time, memory and traffic of daemons."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from statistics import median

import psutil

from benchmarks.members.mesh import Daemon, process_trees
from shoal.node.common.errors import UserError
from shoal.node.telemetry.status_client import StatusReply, fetch_status

STATUS_DEADLINE_S = 15.0


def spread(values: Iterable[float]) -> dict[str, float] | None:
    """The median and the maximum, or None if there are no values."""
    values = [*values]
    return {"median": round(median(values), 3), "max": round(max(values), 3)} if values else None


def cpu_seconds(daemons: Iterable[Daemon]) -> dict[str, float]:
    """The CPU time of each daemon and its descendants, including those that have ended."""
    seconds = {}
    for name, tree in process_trees(daemons).items():
        with suppress(psutil.Error):
            seconds[name] = sum(sum(each.cpu_times()[:4]) for each in tree)
    return seconds


def cpu_percent(
    before: Mapping[str, float], after: Mapping[str, float], s: float
) -> dict[str, float]:
    """The share of one core that each daemon took between two readings, `s` seconds apart."""
    return {name: 100 * (after[name] - before[name]) / s for name in before.keys() & after.keys()}


def memory_mib(daemons: Iterable[Daemon]) -> dict[str, dict[str, float]]:
    """The RSS and PSS of each daemon with its descendants, by figure and then by daemon."""
    figures: dict[str, dict[str, float]] = {"rss_mib": {}, "pss_mib": {}}
    for name, tree in process_trees(daemons).items():
        with suppress(psutil.Error):
            readings = [each.memory_full_info() for each in tree]
            figures["rss_mib"][name] = sum(each.rss for each in readings) / 2**20
            figures["pss_mib"][name] = sum(each.pss for each in readings) / 2**20
    return figures


def statuses(daemons: Iterable[Daemon]) -> dict[str, StatusReply]:
    """The status of each daemon that answers. Few are asked at a time, to spread the load."""
    replies, slots = {}, asyncio.Semaphore(8)

    async def ask(daemon: Daemon) -> None:
        async with slots:
            with suppress(UserError):
                address = str(daemon.directory)
                replies[daemon.name] = await fetch_status(address, deadline_s=STATUS_DEADLINE_S)

    async def ask_all() -> None:
        await asyncio.gather(*map(ask, daemons))

    asyncio.run(ask_all())
    return replies


def traffic(
    before: Mapping[str, StatusReply], after: Mapping[str, StatusReply]
) -> dict[str, dict[str, float]]:
    """Payload bytes per second, in total and for each kind, by figure and then by daemon."""
    names, figures = before.keys() & after.keys(), {}
    for direction in ("sent", "received"):
        rates: dict[str, dict[str, float]] = {}
        for name in names:
            old, new = (getattr(each[name], f"{direction}_bytes") for each in (before, after))
            seconds = after[name].uptime_seconds - before[name].uptime_seconds
            rates[name] = {kind: (new[kind] - old.get(kind, 0)) / seconds for kind in new}
        figures[f"{direction}_per_s"] = {name: sum(rates[name].values()) for name in names}
        for kind in sorted({kind for each in rates.values() for kind in each}):
            figures[f"{direction}_per_s.{kind}"] = {n: rates[n].get(kind, 0) for n in names}
    return figures
