"""A mesh that does not train, and what its members' failure detectors say of each other."""

import asyncio
from typing import NamedTuple

from shoal.gossip.liveness.messages import State
from shoal.node.identity.identity import short
from tests.simulation.members.mesh import Machine, Mesh
from tests.simulation.members.plan import Plan

# Fields of a plan.
LAN = {"least_delay_s": 0.001, "delay_s": 0.01}
STATES = {f"peer.{each}": each for each in State}


class Verdict(NamedTuple):
    at: float
    judge: Machine
    subject: Machine
    state: State


class IdleMesh(Mesh):
    def __init__(self, size, seed, *, links=LAN, patience=1.0):
        super().__init__(
            Plan(seed=seed, initial_members=size, **links), {"gossip.patience": patience}
        )
        self.trains = False

    def stall_often(self, machine, *, seconds, every_s):
        async def again():
            await asyncio.sleep(self.chance.uniform(0, every_s))
            while True:
                self.stall(machine, seconds)
                await asyncio.sleep(every_s)

        self.start(again())

    def verdicts(self):
        """All in the log; clear `lines` to forget them."""
        named = {short(each.id): each for each in self.initial_members}
        return [
            Verdict(line["at"], line["by"], named[line["peer"]], STATES[line["event"]])
            for line in self.lines
            if line["event"] in STATES
        ]

    def took_for_dead(self, subject):
        """The members that have called one dead, and when they first did."""
        return {
            each.judge: each.at
            for each in reversed(self.verdicts())
            if each.subject is subject and each.state is State.DEAD
        }

    def false_deaths(self):
        """Verdicts of living, honest members that call a living one dead."""
        return [
            each
            for each in self.verdicts()
            if each.state is State.DEAD
            and not (each.subject.is_gone or each.judge.is_gone or each.judge.odd)
        ]

    def opinion(self, judge, subject):
        return judge.process.member.liveness.opinions()[subject.id]
