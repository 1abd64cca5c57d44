"""A mesh of four validators and any number of other members, whose work costs CPU time."""

from collections import Counter
from typing import NamedTuple

from tests.simulation.members.costs import Costs
from tests.simulation.members.mesh import Mesh
from tests.simulation.members.plan import Plan
from tests.simulation.members.verdicts import LAN

VALIDATORS = 4


class Load(NamedTuple):
    """Means for one member and one second.

    sent: control messages by kind; served: deltas sent to others; cpu: the share of a core at
    normal speed.
    """

    sent: Counter
    frames: float
    served: float
    cpu: float

    @classmethod
    def of(cls, processes, seconds):
        total_s = seconds * len(processes)
        sent = sum((each.links.sent for each in processes), Counter())
        return cls(
            sent=Counter({kind: count / total_s for kind, count in sent.items()}),
            frames=sum(each.links.frames for each in processes) / total_s,
            served=sum(each.links.served for each in processes) / total_s,
            cpu=sum(each.loop.spent_s for each in processes) / total_s,
        )


class Period(NamedTuple):
    """What happened in some time. suspicions, deaths: changes of a verdict, in the whole mesh;
    member: of those that do not vote, if there are any; validator: of the busiest one."""

    checkpoints: int
    suspicions: int
    deaths: int
    member: Load
    validator: Load


class LoadedMesh(Mesh):
    """fields: of its plan."""

    def __init__(self, size, seed, **fields):
        usual = {"validators": VALIDATORS, "costs": Costs(), "round_s": 10.0, **LAN}
        super().__init__(Plan(seed=seed, initial_members=size, **usual | fields))

    def watch(self, seconds):
        """Let time pass, with all members running."""
        processes, height = [each.process for each in self.initial_members], self.auditor.height
        self.lines.clear()
        for each in processes:
            each.links.sent.clear()
            each.links.frames = each.links.served = each.loop.spent_s = 0
        self.run(seconds)
        logged = Counter(line["event"] for line in self.lines)
        busiest = max(processes[:VALIDATORS], key=lambda each: each.loop.spent_s)
        return Period(
            checkpoints=self.auditor.height - height,
            suspicions=logged["peer.suspect"],
            deaths=logged["peer.dead"],
            member=Load.of(processes[VALIDATORS:] or processes, seconds),
            validator=Load.of([busiest], seconds),
        )
