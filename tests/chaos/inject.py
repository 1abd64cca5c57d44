"""Makes a schedule happen: begins each fault at its time and ends it again."""

import asyncio
import signal
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

from tests.chaos import accidents
from tests.chaos.cluster import Cluster
from tests.chaos.network import Network, conditions_of, unplugged_by
from tests.chaos.observer import Observer
from tests.chaos.schedule import AWAY, FORGETFUL, STRANGERS, Fault

# After that a node has not started at all, which is judged elsewhere.
UP_S = 60.0


@dataclass
class Happening:
    """A fault and when it really began and ended, on the monotonic clock."""

    fault: Fault
    began: float
    ended: float = float("inf")
    # When the nodes that it had ended answered again: they need seconds to start.
    up: float = float("inf")


class Injector:
    """Carries out faults on a cluster and on the network between its nodes."""

    def __init__(
        self,
        cluster: Cluster,
        network: Network,
        observer: Observer,
        say: Callable[[str], None] = lambda line: None,
    ) -> None:
        self._cluster = cluster
        self._network = network
        self._observer = observer
        self._say = say
        self._active: list[Fault] = []
        self._applying = asyncio.Lock()
        self._away = defaultdict[int, asyncio.Lock](asyncio.Lock)
        self.happenings: list[Happening] = []
        # One line for each member that cannot come back.
        self.lost: list[str] = []

    async def run(self, faults: list[Fault]) -> None:
        """Make all of it happen; returns when the last fault is over."""
        start = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for fault in faults:
                group.create_task(self._in_turn(fault, start))

    async def _in_turn(self, fault: Fault, start: float) -> None:
        await asyncio.sleep(max(0.0, start + fault.at_s - time.monotonic()))
        # On a busy machine, an earlier fault may still keep one of the nodes away.
        async with AsyncExitStack() as turns:
            for node in sorted(fault.nodes) if fault.kind in (*AWAY, *FORGETFUL) else ():
                await turns.enter_async_context(self._away[node])
            happening = await self._happen(fault)
        if fault.kind in AWAY:
            await accidents.until(
                lambda: self._observer.has_seen(fault.nodes, since=happening.ended), UP_S
            )
        happening.up = time.monotonic()

    async def _happen(self, fault: Fault) -> Happening:
        self._say(str(fault))
        happening = Happening(fault, time.monotonic())
        self.happenings.append(happening)
        try:
            if fault.kind in FORGETFUL:
                await self._forget(fault)
            else:
                self._active.append(fault)
                await self._begin(fault)
                await asyncio.sleep(fault.lasts_s)
                self._active.remove(fault)
                await self._end(fault)
        except accidents.Lost as error:
            self.lost.append(str(error))
        happening.ended = time.monotonic()
        return happening

    async def _forget(self, fault: Fault) -> None:
        (node,) = fault.nodes
        began, name = time.monotonic(), self._cluster.name(node)
        try:
            async with asyncio.timeout(fault.lasts_s):
                await accidents.forget(self._cluster, self._observer, node, fault.kind)
        except TimeoutError:
            raise accidents.Lost(
                f"nobody voted in the place of {name} {fault.lasts_s:.0f} s after a {fault.kind}"
            ) from None
        took, heir = time.monotonic() - began, self._cluster.name(node)
        self._say(f"       {heir} votes in the place of {name} after {took:.0f} s")

    async def _begin(self, fault: Fault) -> None:
        for node in fault.nodes:
            if fault.kind in AWAY:
                self._cluster.kill(node)
            if fault.kind in STRANGERS:
                await asyncio.to_thread(self._cluster.start_stranger, node, fault.kind)
            elif fault.kind == "pause":
                self._cluster.signal(node, signal.SIGSTOP)
            elif fault.kind == "torn-files":
                accidents.tear_files(self._cluster.directories[node])
        await self._apply()
        if fault.kind == "late-network":
            for node in fault.nodes:
                self._cluster.start(node)

    async def _end(self, fault: Fault) -> None:
        for node in fault.nodes:
            if fault.kind in STRANGERS:
                await asyncio.to_thread(self._cluster.end_stranger, node)
            if fault.kind == "torn-settings":
                await accidents.lose_settings(self._cluster, node)
            if fault.kind == "pause":
                self._cluster.signal(node, signal.SIGCONT)
            elif fault.kind in AWAY and fault.kind != "late-network":
                self._cluster.start(node)
        await self._apply()

    async def _apply(self) -> None:
        # Two faults may begin at once, and the older state must not win.
        async with self._applying:
            await self._network.apply(conditions_of(self._active), unplugged_by(self._active))
