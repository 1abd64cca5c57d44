"""Simulated links: they delay, lose and reorder messages, fall silent, and end."""

import asyncio
from itertools import combinations

from shoal.gossip.relay.relay_events import LinkDown, LinkUp

TIMEOUT_S = 1.0
# The chance at each dialling that a silent link is given up.
NOTICED = 0.1


class Network:
    def __init__(self, mesh):
        self._mesh = mesh
        # Those on one side of a partition.
        self.cut_off = set()
        # (process, id of its peer) -> the peer's process
        self._links = {}

    def dial(self):
        """Link those that can reach each other and let each other in, and part the rest."""
        ready = {each: each.selection.admitted() for each in self._mesh.processes()}
        for one, other in combinations(ready, 2):
            is_admitted = one.me in ready[other] and other.me in ready[one]
            if (one, other.me) not in self._links:
                if is_admitted and self._reaches(one, other):
                    for here, there in ((one, other), (other, one)):
                        self._links[here, there.me] = there
                        here.loop.call_soon(here.driver.feed, LinkUp(there.me))
            elif not is_admitted or (not self._reaches(one, other) and self._mesh.happens(NOTICED)):
                self._part(one, other)

    def hang_up(self, process):
        for (here, _), there in [*self._links.items()]:
            if here is process:
                self._part(here, there)

    def send(self, sender, peer, message):
        if other := self._through(sender, peer):
            other.loop.call_later(self._delay(), self._arrive, sender, other, message)

    async def ask(self, sender, peer, question):
        """A call to another process; None if it fails."""
        await asyncio.sleep(self._delay())
        other = self._through(sender, peer)
        if other is None or other.loop.asleep_until > self._mesh.time.now:
            return await asyncio.sleep(TIMEOUT_S if (sender, peer) in self._links else 0)
        return await asyncio.sleep(self._delay(), question(other))

    def _part(self, one, other):
        for here, there in ((one, other), (other, one)):
            del self._links[here, there.me]
            here.loop.call_soon(here.driver.feed, LinkDown(there.me))

    def _arrive(self, sender, other, message):
        if (other, sender.me) in self._links:
            other.driver.received(sender.me, message)

    def _through(self, sender, peer):
        other = self._links.get((sender, peer))
        is_lost = self._mesh.happens(self._mesh.plan.loss)
        return other if other and self._reaches(sender, other) and not is_lost else None

    def _reaches(self, one, other):
        return (one.me in self.cut_off) == (other.me in self.cut_off)

    def _delay(self):
        return self._mesh.takes(self._mesh.plan.delay_s)
