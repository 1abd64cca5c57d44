"""What a validator says of a candidate is of the epoch and the members at that moment."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.consensus.ledger.records import CheckpointRecord
from shoal.consensus.pbft.effects import Propose
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.rule import Roster
from shoal.node.daemon.checkpointer import Checkpointer
from shoal.node.daemon.cut_timing import CutTimes

OLD = Roster(MeshParameters(), [])
CHANGES = {
    "epoch": OLD._replace(mesh=MeshParameters(clip_factor=3.0)),
    "member": OLD._replace(members=[(b"A", 9, 1)]),
}


class Slow(Checkpointer):
    """Its first piece of work takes until something has changed."""

    def __init__(self, after: Roster) -> None:
        self.now, self.after, self.judged = OLD, after, list[Roster]()
        self._times = CutTimes()

    def _roster(self) -> Roster:
        return self.now

    async def _work(self, roster: Roster) -> Any:
        self.judged.append(roster)
        await asyncio.sleep(0)
        self.now = self.after
        return roster

    async def _check(self, record: CheckpointRecord, roster: Roster) -> bool:
        return bool(await self._work(roster) == self.after)

    async def _propose(self, wish: Propose, roster: Roster) -> Any:
        return await self._work(roster)


@pytest.mark.parametrize("after", CHANGES.values(), ids=CHANGES.keys())
@pytest.mark.parametrize("duty", ["check", "propose"])
def test_what_a_new_epoch_or_member_overtakes_is_worked_out_again(duty: str, after: Roster) -> None:
    slow = Slow(after)
    answer = asyncio.run(getattr(slow, duty)(SimpleNamespace(height=1)))
    assert slow.judged == [OLD, after]
    assert answer == (True if duty == "check" else after)
