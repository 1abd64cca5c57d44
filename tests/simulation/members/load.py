"""A mesh of four validators and any number of other members, whose work costs CPU time."""

from collections import Counter
from typing import NamedTuple

from tests.simulation.members.costs import Costs
from tests.simulation.members.mesh import Mesh
from tests.simulation.members.plan import Plan
from tests.simulation.members.verdicts import LAN

VALIDATORS = 4


class Period(NamedTuple):
    """What happened in some time. suspicions, deaths: changes of a verdict, in the whole mesh.

    The others are means for a member and a second. sent: control messages by kind; cpu: the share
    of a core at normal speed.
    """

    checkpoints: int
    suspicions: int
    deaths: int
    sent: Counter
    frames: float
    cpu: float


class LoadedMesh(Mesh):
    """fields: of its plan."""

    def __init__(self, size, seed, **fields):
        usual = {"validators": VALIDATORS, "costs": Costs(), "round_s": 10.0, **LAN}
        super().__init__(Plan(seed=seed, initial_members=size, **usual | fields))

    def watch(self, seconds):
        """Let time pass. The means are those of the members that do not vote, if there are any."""
        machines = self.initial_members[VALIDATORS:] or self.initial_members
        watched, height = [each.process for each in machines], self.auditor.height
        self.lines.clear()
        for each in watched:
            each.sent.clear()
            each.frames = each.loop.spent_s = 0
        self.run(seconds)
        logged = Counter(line["event"] for line in self.lines)
        sent, total_s = sum((each.sent for each in watched), Counter()), seconds * len(watched)
        return Period(
            checkpoints=self.auditor.height - height,
            suspicions=logged["peer.suspect"],
            deaths=logged["peer.dead"],
            sent=Counter({kind: count / total_s for kind, count in sent.items()}),
            frames=sum(each.frames for each in watched) / total_s,
            cpu=sum(each.loop.spent_s for each in watched) / total_s,
        )
