"""Members on simulated machines, and what can be done to them.

    with Mesh(Plan(seed=1, initial_members=4)) as mesh:
        mesh.run(10)
        mesh.crash(mesh.initial_members[0])

schedule.py does that by a seed; tests may also do it step by step.
"""

import asyncio
import math
import random
from collections import Counter
from contextlib import ExitStack
from functools import cache, lru_cache
from unittest.mock import patch

from structlog.testing import capture_logs

from shoal.aggregation.rules import sliced_clear
from shoal.aggregation.rules.clear import ClearRule
from shoal.aggregation.rules.exact import ExactRule
from shoal.aggregation.rules.exact_masked import ExactMaskedRule
from shoal.aggregation.rules.masked import MaskedRule
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.rule import Outcome, Roster
from shoal.aggregation.rules.sliced import SlicedRule
from shoal.aggregation.strategies.built_in import BUILT_IN
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.members import MemberRecord
from shoal.gossip.anchor import Anchor
from shoal.gossip.manifest import Manifest
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.schema import ModelSchema, TensorSchema
from shoal.node.daemon.rounds import exact_rounds
from shoal.node.identity.identity import verify
from shoal.node.settings.node_settings import load_settings
from tests.simulation.members import exact_process
from tests.simulation.members.auditor import Auditor
from tests.simulation.members.costs import Processor
from tests.simulation.members.exact_auditor import ExactAuditor
from tests.simulation.members.network import Network
from tests.simulation.members.process import Process
from tests.simulation.members.storage import Disk, File
from tests.simulation.members.virtual_time import Time, VirtualLoop
from tests.support.tls import identity_of

SCHEMA = ModelSchema((TensorSchema("a", (12,), 24), TensorSchema("b", (2, 2), 28)))
LOOK_S = 0.25
# What anything takes at most after the last fault.
CALM_S = 0.01
verify_once = lru_cache(1024)(verify)


class Machine:
    """What outlives a member's processes."""

    def __init__(self, name):
        self.identity, self.address = identity_of(name), f"{name}:1"
        self.id, self.shared_with = self.identity.node_id, cache(self.identity.shared_with)
        self.record = MemberRecord(self.address, 1000, 1000)
        self.disk, self.boots, self.process = Disk(), 0, None
        self.odd, self.is_gone, self.back_at = "", False, 0.0
        self.backup, self.processor = Disk(), None
        # It stops training after this many deltas.
        self.rounds = math.inf
        # In exact rounds: its number of examples, and how often it has trained.
        self.size, self.trainings = 1 + self.id[0], 0

    def __repr__(self):
        return self.address


class Mesh:
    """A machine starts its member whenever that is down, from `back_at` on, unless it `is_gone`."""

    id = b"simulated mesh".ljust(32)

    def __init__(self, plan, settings=None):
        """settings: of all members, by their dotted names."""
        self.plan, self.chance, self.time = plan, random.Random(plan.seed), Time()
        self.settings = _settings(*(settings or {}).items())
        self.counts, self.is_calm, self.trains = Counter(), False, True
        # The height that each restore returns to, once it has been proposed.
        self.sources = []
        self.parameters = MeshParameters(
            local_steps=1,
            rounds_per_checkpoint=plan.rounds_per_checkpoint,
            budget=8.0,
            trust=not (plan.masked or plan.strategy),
            min_updates=plan.min_updates,
            rounds=plan.rounds,
            round_deadline_s=plan.deadline_s,
            staleness=plan.staleness,
        )
        self.initial_members = [
            Machine(f"{plan.seed}-{number}") for number in range(plan.initial_members)
        ]
        self.initial_members[-1].odd = plan.odd
        for each in self.initial_members[len(self.initial_members) - plan.liars :]:
            each.odd = "lies"
        self.newcomer = Machine(f"{plan.seed}-new") if plan.joins else None
        self.machines = {each.id: each for each in (*self.initial_members, self.newcomer) if each}
        if plan.costs:
            shared = plan.shared_cores and Processor(plan.shared_cores)
            for each in self.machines.values():
                each.processor = shared or Processor(1)
        members = sorted((each.id, 1000, 1000) for each in self.initial_members)
        conditions = self.rule().first_conditions(Roster(self.parameters, members))
        anchor, auditor, self._process = Anchor.zeros(SCHEMA), Auditor, Process
        if plan.strategy:
            anchor = Anchor.zeros(exact_process.SCHEMA).with_state(self.rule().strategy.state)
            auditor, self._process = ExactAuditor, exact_process.ExactProcess
        settled = SettledState.genesis(conditions, staleness=plan.staleness)
        self.auditor = auditor(
            self, Outcome(anchor, Manifest.of(anchor), conditions, settled, False)
        )
        self.network, self.loop, self._started = Network(self), VirtualLoop(self.time), []

    def __enter__(self):
        self._stack = ExitStack()
        # What the members log; a line of a step also has "at" and "by", the machine.
        self.lines = self._stack.enter_context(capture_logs())
        self._stack.enter_context(patch.object(exact_rounds, "write_durably", File.write_durably))
        # Three members then send whole updates, and four sum in slices.
        self._stack.enter_context(patch.object(sliced_clear, "WHOLE_MODELS_MAX", 2))
        self.start(self._keep_running())
        return self

    def __exit__(self, *error):
        with self._stack:
            for task in [*self.loop.tasks]:
                task.cancel()
            for each in self._started:
                each.kill()
            loops = [self.loop, *(each.loop for each in self._started)]
            self.time.run_until(lambda: not any(each.tasks for each in loops))

    def rule(self):
        if name := self.plan.strategy:
            rule = ExactMaskedRule if self.plan.masked else ExactRule
            if self.plan.sliced:
                rule = SlicedRule if self.plan.masked else sliced_clear.ClearSlicedRule
            given = exact_process.SCHEMA, verify_once, BUILT_IN[name](), self.plan.bits
            return rule(*given, every_site=self.plan.every_site)
        return (MaskedRule if self.plan.masked else ClearRule)(SCHEMA, verify_once)

    def first_ledger(self):
        members = [(each.id, each.record) for each in self.initial_members]
        validators = [each.id for each in self.initial_members[: self.plan.validators]]
        return Ledger.genesis(self.id, members, validators, has_oversight=self.plan.has_oversight)

    def processes(self):
        running = (each.process for each in self.machines.values())
        return [each for each in running if each and each.is_ready]

    # --- time -------------------------------------------------------------------------------------

    def start(self, coroutine):
        """Run something beside the members, by the true time."""
        task = self.loop.create_task(coroutine)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task):
        if not task.cancelled() and (error := task.exception()):
            self.time.errors.append(error)

    def follow(self, story):
        """Let time pass until a coroutine ends; raises the first thing that goes wrong."""
        task = self.start(story)
        self.time.run_until(lambda: self.time.errors or task.done())
        if self.time.errors:
            raise self.time.errors[0]
        return task.result()

    def run(self, seconds):
        self.follow(asyncio.sleep(seconds))

    async def _keep_running(self):
        while True:
            for each in self.machines.values():
                is_due = self.is_calm or self.time.now >= each.back_at
                if is_due and not each.process and not each.is_gone:
                    each.boots += 1
                    each.process = self._process(self, each)
                    self._started.append(each.process)
            self.network.dial()
            await asyncio.sleep(LOOK_S)

    # --- faults -----------------------------------------------------------------------------------

    def happens(self, chance):
        return not self.is_calm and self.chance.random() < chance

    def takes(self, longest_s, least_s=1e-4):
        return self.chance.uniform(least_s, min(CALM_S, longest_s) if self.is_calm else longest_s)

    def later(self):
        """When something that has just gone away comes back."""
        return self.time.now + self.chance.uniform(0, self.plan.away_s)

    def crash(self, machine):
        """As kill -9: the kernel closes its connections."""
        if machine.process is None:
            return
        self.counts["crashes"] += 1
        self.network.hang_up(machine.process)
        machine.process.kill()
        machine.process, machine.back_at = None, self.later()
        newest = max(machine.disk.checkpoints, default=0)
        # A validator votes to restore only a checkpoint that it has completely written.
        if self.plan.torn and newest and newest not in self.sources and self.happens(0.5):
            self.counts["torn checkpoints"] += 1
            del machine.disk.checkpoints[newest]

    def kill(self, machine):
        """A crash after which nobody starts it again."""
        machine.is_gone = True
        self.crash(machine)

    def set_speed(self, speed):
        """Of all processors, if work has costs; 1 is normal."""
        for each in self.machines.values():
            each.processor.speed = speed

    def stall(self, machine, seconds):
        """Block its event loop."""
        if machine.process:
            self.counts["sleeps"] += 1
            loop = machine.process.loop
            loop.asleep_until = max(loop.asleep_until, self.time.now + seconds)


@cache
def _settings(*changes):
    return load_settings(None, dict(changes))
