"""A schedule: chaos, in which only safety is required; then calm, in which all must learn together
again; then the end of the training, after which all must hold the same."""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import NamedTuple
from unittest.mock import patch

from shoal.consensus.ledger.changes import NOBODY, Change, ChangeKind
from shoal.consensus.ledger.records import Join, Leave, operation_bytes
from shoal.gossip.delta import Delta
from shoal.node.membership.membership import approval
from shoal.node.storage import delta_store
from tests.simulation.guests import Inviter
from tests.simulation.members.mesh import LOOK_S, Mesh

# For each thing that must happen after the last fault.
PATIENCE_S = 120.0
# The real cache would hold all deltas of a schedule, so no member would ever need a checkpoint.
RECENT_BYTES = 16 << 10
IMPATIENT = {
    "gossip.summary_interval_s": 2.0,
    "consensus.base_timeout_s": 1.0,
    "consensus.candidate_timeout_s": 2.0,
}


class Result(NamedTuple):
    """failure: "" for none. counts: of faults and log lines."""

    failure: str
    trace: str
    counts: Counter


class Schedule(Mesh):
    """A mesh to which happens what its plan says."""

    def __init__(self, plan):
        super().__init__(plan, IMPATIENT)
        self.leaver = self.initial_members[-1] if plan.leaves else None
        self._healed_at = 0.0
        self.accused = self.initial_members[-1] if plan.suspends else None
        self._objects = self._readmits = False

    # --- faults -----------------------------------------------------------------------------------

    def _disturb(self):
        plan, machines, now = self.plan, [*self.machines.values()], self.time.now
        if now >= self._healed_at:
            self.network.heal()
        if self.happens(LOOK_S * plan.power_cuts):
            self.counts["power cuts"] += 1
            for each in machines:
                self.crash(each)
                each.back_at = now + self.chance.random()
        if self.happens(LOOK_S * plan.partitions):
            self.counts["partitions"] += 1
            self.network.heal()
            self.network.cut_off(self.chance.choices(machines, k=self.chance.randint(1, 2)))
            self._healed_at = self.later()
        if len(machines) > 1 and self.happens(LOOK_S * plan.broken_lines):
            self.counts["broken lines"] += 1
            sender, receiver = self.chance.sample(machines, 2)
            self.network.block([sender], [receiver])
            self._healed_at = self.later()
        if self.happens(LOOK_S * plan.sleeps):
            self.stall(self.chance.choice(machines), min(self.later(), plan.chaos_s) - now)
        odd = self.initial_members[-1]
        if odd.process in self.processes() and self.happens(LOOK_S * 2 / plan.chaos_s):
            self._misbehave(odd)

    async def _ambush(self, tag, fault):
        stored, seen = self.auditor.stored, asyncio.Queue()

        def watching(row):
            stored(row)
            delta = Delta.from_bytes(row.blob, frame_bytes_max=1 << 20)
            if delta.frame[:1] == tag:
                self.loop.call_soon(seen.put_nowait, delta.header)

        self.auditor.stored, height = watching, -1
        for is_author in False, True:
            while True:
                author = self.machines[(header := await seen.get()).sender]
                if header.height > height and not (is_author and author.odd):
                    break
            others = (it for it in self.initial_members if it is not author and not it.odd)
            victim = author if is_author else next(others)
            if fault == "crashes":
                self.crash(victim)
            else:
                self.counts[fault] += 1
                self.network.cut_off([victim])
            await asyncio.sleep(self.plan.away_s + 2 * LOOK_S)
            self.network.heal()
            await self._watch(lambda: len(self.processes()) == len(self.machines))
            height = self.auditor.height

    def _misbehave(self, odd):
        match odd.odd:
            case "miscounts" if self.plan.strategy:
                # A copy, since the live anchor is also the one that is about to be written.
                tally = odd.process.model.tally
                tally.live = tally.live.copy()
                tally.live.array.view("float32")[-1] += 1
            case "miscounts":
                odd.process.model.live.array[0] += 1
            case "forgets" if self.happens(0.5):
                odd.backup = odd.disk.copy()
            case "forgets":
                self.crash(odd)
                odd.disk = odd.backup.copy()
            case "dies":
                self.kill(odd)

    # --- people -----------------------------------------------------------------------------------

    def _wishes(self, process):
        """The operations that this member's ledger still lacks."""
        ledger, epoch = process.replica.ledger, process.replica.validators.epoch
        for change in self._oversight_wishes(process):
            yield approval(process.machine.identity, self.id, epoch, change)
        if self.leaver and self.leaver.id in ledger.members and not self.plan.restores:
            yield self._signed(self.leaver, Leave(member=self.leaver.id, time_ms=1))
        if (new := self.newcomer) is None:
            return
        if new.id not in ledger.members:
            host = Inviter(self.initial_members[0].id, self.initial_members[0].identity.sign)
            join = Join(
                member=new.id,
                address=new.address,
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

    def _oversight_wishes(self, process):
        ledger = process.replica.ledger
        number = ledger.last_restore.number + 1
        if number <= len(self.sources) and process.has(source := self.sources[number - 1]):
            expelled = self.leaver.id if self.leaver and number == 1 else NOBODY
            yield Change(ChangeKind.RESTORE, expelled, term=number, height=source)
        if not self.accused or (accused := self.accused.id) not in ledger.members:
            return
        if self._readmits and accused in ledger.oversight.suspended:
            yield Change(ChangeKind.ADMIT, accused)
        if self._objects and accused not in self.auditor.suspended_at:
            yield Change(ChangeKind.SUSPEND, accused, term=ledger.oversight.term)

    async def _restore(self):
        plan, auditor = self.plan, self.auditor
        keeper = self.initial_members[0]

        def trained():
            stored = sorted(keeper.disk.checkpoints)
            return [at for at in stored if auditor.outcomes[at].root != auditor.outcomes[0].root]

        for number in range(1, plan.restores + 1):
            await asyncio.sleep(self.chance.uniform(0.3, 0.8) * plan.chaos_s / plan.restores)
            # Otherwise most restores would return to the initial weights.
            if self.chance.random() < 0.8:
                await self._watch(lambda: len(trained()) > 1 or self.is_calm)
            self.sources.append(self.chance.choice(trained()[-3:] or [0]))
            await self._watch(lambda number=number: number in auditor.decided_restores)
            self.start(self._disturb_restore())

    async def _watch(self, holds):
        while not holds():  # noqa: ASYNC110 - nothing signals these conditions
            await asyncio.sleep(LOOK_S / 10)

    def _is_chaotic(self):
        """The chaos lasts up to twice as long while a restore has yet to be carried out."""
        is_restored = self.auditor.restored.number == self.plan.restores
        return self.time.now < self.plan.chaos_s * (1 if is_restored else 2)

    async def _disturb_restore(self):
        """Random faults would rarely hit the short time between a decision and its checkpoint."""
        for _ in range(3):
            await asyncio.sleep(self.chance.uniform(0, 2 * LOOK_S))
            machine = self.chance.choice([*self.machines.values()])
            if self.happens(0.4):
                self.counts["crashes in a restore"] += 1
                self.crash(machine)
            elif self.happens(0.3):
                self.counts["partitions in a restore"] += 1
                self.network.cut_off([machine])
                self._healed_at = self.later()

    async def _suspend(self):
        await asyncio.sleep(self.chance.uniform(0, self.plan.chaos_s / 2))
        self._objects = True
        await asyncio.sleep(self.chance.uniform(0, self.plan.chaos_s / 2))
        self._readmits = self.plan.readmits

    def _signed(self, machine, unsigned):
        signature = machine.identity.sign(unsigned.signed_bytes(self.id))
        return operation_bytes(replace(unsigned, signature=signature))

    async def _change_members(self):
        # Restores and suspensions choose their own times.
        latest_s = self.plan.chaos_s / (3 if self.plan.has_oversight else 1)
        await asyncio.sleep(self.chance.uniform(0, latest_s))
        while True:
            for process in self.processes():
                for operation in self._wishes(process):
                    process.loop.call_soon(process.driver.submit, operation)
            await asyncio.sleep(1)

    # --- the story --------------------------------------------------------------------------------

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

    async def story(self):
        auditor, odd = self.auditor, self.initial_members[-1]
        self.start(self._change_members())
        if self.plan.restores:
            self.start(self._restore())
        if self.plan.suspends:
            self.start(self._suspend())
        if self.plan.ambush:
            async with asyncio.timeout(PATIENCE_S):
                await self._ambush(*self.plan.ambush)
        while self._is_chaotic():
            self._disturb()
            await asyncio.sleep(LOOK_S)
        self.is_calm = True
        self.network.heal()
        if len(self.machines) == len(self.initial_members) == 4 and not self.leaver:
            await self._without_quorum()
        staying = await self._until_all("members change", self._has_changed)
        if self.plan.has_oversight:
            staying = await self._until_all("decisions are carried out", self._is_carried_out)
        made, height = {each: each.sequence for each in staying}, auditor.height
        trainings = {each: each.machine.trainings for each in staying}

        def is_heard(each):
            if each.me not in each.replica.ledger.contributors:
                return True
            if self.plan.strategy:
                return max(auditor.counted[each.me], default=-1) >= trainings[each]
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
            expelled = {self.leaver.id} if self.leaver and self.plan.restores else set()
            evicted = each.replica.ledger.evictions().keys()
            assert odd.odd or evicted == expelled, "an honest member is evicted"
            if self.plan.strategy or not self.plan.masked:
                auditor.account_for_deltas(each)
        auditor.account_for_suspensions()

    async def _without_quorum(self):
        """Two members exchange all their deltas even while no cut can name them."""
        two = self.initial_members[:2]
        self.network.cut_off(two)
        self.trains = False

        def are_alike(_):
            if not all(each.process in self.processes() for each in two):
                return False
            one, other = (each.process.model.index for each in two)
            return one.height != other.height or one.summary() == other.summary()

        await self._until_all("deltas spread without cuts", are_alike)
        self.network.heal()
        self.trains = True

    def _has_changed(self, process):
        replica = process.replica
        return not any(self._wishes(process)) and set(replica.validators.keys) == set(
            replica.ledger.coming_validators()
        )

    def _is_carried_out(self, process):
        conditions, ledger = process.model.conditions, process.replica.ledger
        return (
            conditions.restored.number == self.plan.restores
            and conditions.members == ledger.contributors.keys()
            and self._has_changed(process)
        )

    def _is_settled(self, process):
        height, model = self.auditor.height, process.model
        if model.height != height or height not in process.disk.checkpoints:
            return False
        # Keys for the next round stay pending, and so do updates that are too few for a round.
        return bool(self.plan.masked or self.plan.strategy) or (
            not model.index.pending() and model.live.root() == self.auditor.outcomes[height].root
        )


def simulate(plan, *, raises=False):
    """Run one schedule."""
    failure = ""
    with patch.object(delta_store, "RECENT_BYTES", RECENT_BYTES), Schedule(plan) as mesh:
        try:
            mesh.follow(mesh.story())
            for line in mesh.lines:
                if "exc_info" in line:
                    raise line["exc_info"]
                assert line["log_level"] != "error" or plan.odd == "miscounts", line["event"]
        except Exception as error:
            if raises:
                print(*mesh.lines, plan, sep="\n")
                raise
            failure = f"{type(error).__name__}: {error}"
        counts = mesh.counts + Counter(line["event"] for line in mesh.lines)
        counts.update(heights=mesh.auditor.height, seconds=round(mesh.time.now))
    return Result(failure, mesh.auditor.trace.hexdigest()[:16], counts)
