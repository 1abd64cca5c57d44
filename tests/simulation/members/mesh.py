"""A schedule of members: chaos, in which only safety is required; then calm, in which all must
learn together again; then the end of the training, after which all must hold the same."""

import asyncio
import math
import random
from collections import Counter
from dataclasses import replace
from functools import cache, lru_cache
from typing import NamedTuple

from structlog.testing import capture_logs

from shoal.consensus.ledger.changes import Change, ChangeKind
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.members import Member
from shoal.consensus.ledger.records import Join, Leave, operation_bytes
from shoal.gossip.anchor import Anchor
from shoal.gossip.manifest import Manifest
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.rule.clear import ClearRule
from shoal.gossip.rule.masked import MaskedRule
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.rule.rule import Outcome, Roster
from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.node.identity.identity import verify
from shoal.node.membership.membership import approval
from shoal.node.settings.node_settings import load_settings
from testing.tls import identity_of
from tests.simulation.guests import Inviter
from tests.simulation.members.auditor import Auditor
from tests.simulation.members.network import Network
from tests.simulation.members.process import Process
from tests.simulation.members.storage import Disk
from tests.simulation.members.virtual_time import Time, VirtualLoop

SCHEMA = ModelSchema((TensorSchema("a", (16,), 24),))
LOOK_S = 0.25
# For each thing that must happen after the last fault.
PATIENCE_S = 120.0
# What anything takes at most then.
CALM_S = 0.01
IMPATIENT = {
    "gossip.summary_interval_s": 2.0,
    "consensus.base_timeout_s": 1.0,
    "consensus.candidate_timeout_s": 2.0,
}
verify_once = lru_cache(1024)(verify)


class Result(NamedTuple):
    """failure: "" for none. counts: of faults and log lines."""

    failure: str
    trace: str
    counts: Counter


class Machine:
    """What outlives a member's processes."""

    def __init__(self, name):
        self.identity = identity_of(name)
        self.id, self.shared_with = self.identity.node_id, cache(self.identity.shared_with)
        self.disk, self.boots, self.process = Disk(), 0, None
        self.odd, self.is_gone, self.back_at = "", False, 0.0
        self.backup = Disk()


class Mesh:
    id = b"simulated mesh".ljust(32)
    settings = load_settings(None, IMPATIENT)

    def __init__(self, plan):
        self.plan, self.chance, self.time = plan, random.Random(plan.seed), Time()
        self.counts, self.is_calm, self.trains = Counter(), False, True
        self.parameters = MeshParameters(
            local_steps=1, rounds_per_checkpoint=1, budget=8.0, trust=not plan.masked
        )
        self.founders = [Machine(f"{plan.seed} {number}") for number in range(plan.founders)]
        self.founders[-1].odd = plan.odd
        self.newcomer = Machine(f"{plan.seed} new") if plan.joins else None
        self.leaver = self.founders[-1] if plan.leaves else None
        self.machines = {each.id: each for each in (*self.founders, self.newcomer) if each}
        self._changes_at = self.chance.uniform(0, plan.chaos_s)
        members = sorted((each.id, 1000, 1000) for each in self.founders)
        terms, anchor = (
            self.rule().first_terms(Roster(self.parameters, members)),
            Anchor.zeros(SCHEMA),
        )
        settled = SettledState.genesis(terms, staleness=self.parameters.staleness)
        self.auditor = Auditor(self, Outcome(anchor, Manifest.of(anchor), terms, settled, False))
        self.network, self._healed_at, self._started = Network(self), 0.0, []

    def rule(self):
        return (MaskedRule if self.plan.masked else ClearRule)(SCHEMA, verify_once)

    def first_ledger(self):
        members = [(each.id, Member("host:1", 1000, 1000)) for each in self.founders]
        return Ledger.genesis(self.id, members, [each.id for each in self.founders])

    def processes(self):
        running = (each.process for each in self.machines.values())
        return [each for each in running if each and each.is_ready]

    # --- faults -----------------------------------------------------------------------------------

    def happens(self, chance):
        return not self.is_calm and self.chance.random() < chance

    def takes(self, longest_s):
        return self.chance.uniform(1e-4, min(CALM_S, longest_s) if self.is_calm else longest_s)

    def crash(self, machine):
        if machine.process is None:
            return
        self.counts["crashes"] += 1
        self.network.hang_up(machine.process)
        machine.process.kill()
        machine.process, machine.back_at = None, self._later()
        if self.plan.torn and machine.disk.checkpoints and self.happens(0.5):
            self.counts["torn checkpoints"] += 1
            del machine.disk.checkpoints[max(machine.disk.checkpoints)]

    def _later(self):
        return self.time.now + self.chance.uniform(0, self.plan.away_s)

    def _disturb(self):
        plan, machines = self.plan, [*self.machines.values()]
        if self.happens(LOOK_S * plan.power_cuts):
            self.counts["power cuts"] += 1
            for each in machines:
                self.crash(each)
                each.back_at = self.time.now + self.chance.random()
        if self.happens(LOOK_S * plan.partitions):
            self.counts["partitions"] += 1
            self.network.cut_off = {
                each.id for each in self.chance.choices(machines, k=self.chance.randint(1, 2))
            }
            self._healed_at = self._later()
        if self.happens(LOOK_S * plan.sleeps) and (sleeper := self.chance.choice(machines).process):
            self.counts["sleeps"] += 1
            sleeper.loop.asleep_until = max(
                sleeper.loop.asleep_until, min(self._later(), plan.chaos_s)
            )
        odd = self.founders[-1]
        if odd.process in self.processes() and self.happens(LOOK_S * 2 / plan.chaos_s):
            self._misbehave(odd)

    def _misbehave(self, odd):
        match odd.odd:
            case "miscounts":
                odd.process.model.live.array[0] += 1
            case "forgets" if self.happens(0.5):
                odd.backup = odd.disk.copy()
            case "forgets":
                self.crash(odd)
                odd.disk = odd.backup.copy()
            case "dies":
                odd.is_gone = True
                self.crash(odd)

    # --- people -----------------------------------------------------------------------------------

    def _wishes(self, process):
        """The operations that this member's ledger still lacks."""
        ledger, epoch = process.replica.ledger, process.replica.validators.epoch
        if self.leaver and self.leaver.id in ledger.members:
            yield self._signed(self.leaver, Leave(member=self.leaver.id, time_ms=1))
        if (new := self.newcomer) is None:
            return
        if new.id not in ledger.members:
            host = Inviter(self.founders[0].id, self.founders[0].identity.sign)
            join = Join(
                member=new.id,
                address="host:1",
                shard_tokens=500,
                share_permille=1000,
                time_ms=1,
                validates=True,
                invitation=host.invite(self.id, 1),
            )
            yield self._signed(new, join)
        elif new.id not in ledger.coming_validators():
            yield approval(
                process.machine.identity, self.id, epoch, Change(ChangeKind.PROMOTE, new.id)
            )

    def _signed(self, machine, unsigned):
        signature = machine.identity.sign(unsigned.signed_bytes(self.id))
        return operation_bytes(replace(unsigned, signature=signature))

    async def _operate(self):
        while True:
            now = self.time.now
            self._disturb()
            if now >= self._healed_at:
                self.network.cut_off = set()
            for each in self.machines.values():
                if not each.process and not each.is_gone and (self.is_calm or now >= each.back_at):
                    each.boots += 1
                    each.process = Process(self, each)
                    self._started.append(each.process)
            self.network.dial()
            for process in self.processes() if now >= self._changes_at and not now % 1 else ():
                for operation in self._wishes(process):
                    process.loop.call_soon(process.driver.submit, operation)
            await asyncio.sleep(LOOK_S)

    # --- the schedule -----------------------------------------------------------------------------

    async def _until_all(self, what, holds):
        """Wait until something holds for all honest members that stay; returns their processes."""
        deadline = self.time.now + PATIENCE_S
        while True:
            staying = [
                each.process
                for each in self.machines.values()
                if not each.is_gone
                and each is not self.leaver
                and each.odd not in ("forgets", "equivocates")
            ]
            if all(each and each.is_ready and holds(each) for each in staying):
                return staying
            assert self.time.now < deadline, f"no progress: {what}"
            await asyncio.sleep(LOOK_S)

    async def _story(self):
        auditor, odd = self.auditor, self.founders[-1]
        await asyncio.sleep(self.plan.chaos_s)
        self.is_calm = True
        if len(self.machines) == len(self.founders) == 4 and not self.leaver:
            await self._without_quorum()
        self._healed_at = 0.0
        staying = await self._until_all("members change", self._has_changed)
        made, height = {each: each.sequence for each in staying}, auditor.height

        def is_heard(each):
            if self.plan.masked:
                steps = (found.step for at, found in auditor.outcomes.items() if at > height)
                return any(step and each.me in step.members for step in steps)
            return any(key[0] == each.me and key[1] > made[each] for key in auditor.included)

        await self._until_all("each member's training counts", is_heard)
        self.trains = False
        await self._until_all("all hold the same", self._is_settled)
        await self._until_all(
            "the dead are known",
            lambda each: (
                each.member.liveness.dead
                == {key for key in each.replica.ledger.members if self.machines[key].is_gone}
            ),
        )
        await self._until_all(
            "evidence evicts",
            lambda each: (
                not each.member.exchange.refused["equivocation"]
                or each.replica.ledger.is_evicted(odd.id)
            ),
        )
        for each in await self._until_all("all hold the same", self._is_settled):
            assert odd.odd or not each.replica.ledger.evictions(), "an honest member is evicted"
            if not self.plan.masked:
                auditor.account_for_deltas(each)

    async def _without_quorum(self):
        """Two members exchange all their deltas even while no cut can name them."""
        two = self.founders[:2]
        self.network.cut_off, self._healed_at = {each.id for each in two}, math.inf
        self.trains = False

        def are_alike(_):
            if not all(each.process in self.processes() for each in two):
                return False
            one, other = (each.process.model.index for each in two)
            return one.height != other.height or one.summary() == other.summary()

        await self._until_all("deltas spread without cuts", are_alike)
        self.trains = True

    def _has_changed(self, process):
        replica = process.replica
        return not any(self._wishes(process)) and set(replica.validators.keys) == set(
            replica.ledger.coming_validators()
        )

    def _is_settled(self, process):
        height, model = self.auditor.height, process.model
        if model.height != height or height not in process.disk.checkpoints:
            return False
        # Keys for the next round stay pending.
        return self.plan.masked or (
            not model.index.pending() and model.live.root() == self.auditor.outcomes[height].root
        )

    def run(self):
        """Raises the first thing that went wrong."""
        loop = VirtualLoop(self.time)
        story, operator = loop.create_task(self._story()), loop.create_task(self._operate())
        try:
            self.time.run_until(lambda: self.time.errors or story.done() or operator.done())
            for each in (story, operator):
                if each.done():
                    each.result()
            if self.time.errors:
                raise self.time.errors[0]
        finally:
            self.counts.update(heights=self.auditor.height, seconds=round(self.time.now))
            story.cancel()
            operator.cancel()
            for each in self._started:
                each.kill()
            loops = [loop, *(each.loop for each in self._started)]
            self.time.run_until(lambda: not any(each.tasks for each in loops))


def simulate(plan, *, raises=False):
    """Run one schedule."""
    mesh, failure = Mesh(plan), ""
    with capture_logs() as lines:
        try:
            mesh.run()
            for line in lines:
                if "exc_info" in line:
                    raise line["exc_info"]
                assert line["log_level"] != "error" or plan.odd == "miscounts", line["event"]
        except Exception as error:
            if raises:
                print(*lines, plan, sep="\n")
                raise
            failure = f"{type(error).__name__}: {error}"
    mesh.counts.update(line["event"] for line in lines)
    return Result(failure, mesh.auditor.trace.hexdigest()[:16], mesh.counts)
