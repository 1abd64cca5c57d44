"""Simulated links: they delay, lose, repeat and reorder messages, fall silent, and end."""

import asyncio
from itertools import product

from shoal.gossip.relay.relay_events import LinkDown, LinkUp

TIMEOUT_S = 1.0


class Network:
    def __init__(self, mesh):
        self._mesh = mesh
        # (sender's id, receiver's id) -> since when nothing gets through
        self._blocked = {}
        # (process, id of its peer) -> the peer's process
        self._links = {}

    def block(self, senders, receivers):
        """Let nothing through from some machines to others. Their links stay open for a while."""
        for one, other in product(senders, receivers):
            self._blocked.setdefault((one.id, other.id), self._mesh.time.now)

    def cut_off(self, machines):
        """Part some machines from all others."""
        others = [each for each in self._mesh.machines.values() if each not in machines]
        self.block(machines, others)
        self.block(others, machines)

    def heal(self):
        self._blocked.clear()

    def dial(self):
        """Link those that want it, can reach each other and let each other in; part the rest."""
        now = self._mesh.time.now
        admitted = {each: each.admitted() for each in self._mesh.processes()}
        for (one, peer), other in [*self._links.items()]:
            if peer not in admitted[one] or self._is_given_up(one, other):
                self.part(one, peer)
        awake = {each.me: each for each in admitted if each.loop.asleep_until <= now}
        for one in awake.values():
            for peer in one.dials():
                if (one, peer) in self._links or not (other := awake.get(peer)):
                    continue
                ways = ((one, other), (other, one))
                if all(b.me in admitted[a] and (a.me, b.me) not in self._blocked for a, b in ways):
                    for here, there in ways:
                        self._link(here, there)

    def hang_up(self, process):
        for here, peer in [*self._links]:
            if here is process:
                self.part(here, peer)

    def part(self, one, peer):
        """End a link, if there is one."""
        if other := self._links.get((one, peer)):
            for here, there in ((one, other), (other, one)):
                del self._links[here, there.me]
                if here.links:
                    here.loop.call_soon(here.links.close, there.me)
                here.loop.call_soon(here.driver.feed, LinkDown(there.me))

    def transmit(self, sender, peer, sent):
        """Put a message on the wire, or a frame if links have costs."""
        if other := self._through(sender, peer):
            for _ in range(1 + self._mesh.happens(self._mesh.plan.duplication)):
                other.loop.call_later(self._delay(), self._arrive, sender, other, sent)

    async def ask(self, sender, peer, question):
        """A call to another process; None if it fails."""
        costs = self._mesh.plan.costs
        if costs:
            sender.links.sent["request"] += 1
            sender.loop.spend(costs.call_s)
        await asyncio.sleep(self._delay())
        other = self._through(sender, peer)
        answers = other and other.loop.asleep_until <= self._mesh.time.now
        if not answers or (peer, sender.me) in self._blocked:
            return await asyncio.sleep(TIMEOUT_S if (sender, peer) in self._links else 0)
        if costs:
            await self._served(other, costs.call_s)
        return await asyncio.sleep(self._delay(), question(other))

    async def _served(self, other, seconds):
        """Wait until the other process has had time for a call."""
        served = asyncio.Event()
        other.loop.call_soon(other.loop.spend, seconds)
        other.loop.call_soon(served.set)
        await served.wait()

    def _is_given_up(self, one, other):
        if one.links:
            # A real link notices silence by itself.
            return other.me not in one.dials() and one.me not in other.dials()
        now = self._mesh.time.now
        return now - self._blocked.get((one.me, other.me), now) >= self._mesh.plan.silent_s

    def _link(self, here, there):
        self._links[here, there.me] = there
        if here.links:
            here.loop.call_soon(here.links.open, there.me)
        here.loop.call_soon(here.driver.feed, LinkUp(there.me))

    def _arrive(self, sender, other, sent):
        if other.links:
            other.links.arrive(sender.me, sent)
        elif (other, sender.me) in self._links:
            other.driver.received(sender.me, sent)

    def _through(self, sender, peer):
        is_lost = (sender.me, peer) in self._blocked or self._mesh.happens(self._mesh.plan.loss)
        return None if is_lost else self._links.get((sender, peer))

    def _delay(self):
        plan = self._mesh.plan
        return self._mesh.takes(plan.delay_s, plan.least_delay_s)
