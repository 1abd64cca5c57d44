"""What must also hold in exact rounds. The arithmetic here does not use the strategies' code."""

import math
from collections import defaultdict

import numpy as np

from shoal.aggregation.rules.exact_masked import STARTS_AGAIN
from shoal.aggregation.sums.messages import is_update
from shoal.compression.dense import DenseFrame, is_dense
from shoal.consensus.ledger.records import parse_record
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint
from tests.simulation.members.auditor import Auditor
from tests.simulation.members.exact_process import MARKS, SCHEMA
from tests.simulation.members.plan import PROPOSERS

# Their disks or their signatures do not record their training.
UNACCOUNTABLE = ("forgets", "equivocates")
SIZE = SCHEMA.layout.total


def marks_of(values):
    """The trainings in an update, each as often as it is included."""
    return np.repeat(range(MARKS), np.rint(values[:MARKS]).astype(int)).tolist()


class ExactAuditor(Auditor):
    def __init__(self, mesh, first):
        super().__init__(mesh, first)
        # By member: the trainings that must not be lost, and those that are in the model.
        self._owed, self.counted = defaultdict(set), defaultdict(set)
        self._dropped = defaultdict(set)
        # By member and training: the number of the restore from whose model it began.
        self.began_under = {}
        # By member: whether its last update can be read back from its disk.
        self.is_readable = {}
        # By process and height: when it first held an update, what it held when it entered the
        # height, and what it held when the round was due.
        self._first_held_at, self._carried, self._held_when_due = {}, {}, {}

    # --- closing a round --------------------------------------------------------------------------

    def stepped(self, process, event, effects):
        if process.is_up:
            key = process, process.model.tally.conditions.height
            held = self._held(process)
            self._carried.setdefault(key, held)
            if held:
                self._first_held_at.setdefault(key, process.loop.time())
            # A round that was due starts again at once if a member has restarted.
            if process.closing._due_step == STARTS_AGAIN and not any(each for _, each in held):
                self._held_when_due[key] = {
                    it for it in self._held_when_due.get(key, held) if not it[1]
                }
            if process.closing._has_closed(key[1] + 1):
                self._held_when_due.setdefault(key, held)
            else:
                self._held_when_due.pop(key, None)
        super().stepped(process, event, effects)

    def _held(self, process):
        return self._kinds(process.model.tally.cut(0))

    def _kinds(self, cut):
        """(member, whether it is a masked update) of each delta. Keys cannot replace an update."""
        frames = ((each.member, self._deltas[each.delta_id].frame) for each in cut)
        return {(member, is_update(frame)) for member, frame in frames if frame[:1] != b"S"}

    def _attesting(self, process, rows):
        super()._attesting(process, rows)
        for key, row in rows:
            if row and key.startswith("attestor/candidate/"):
                self._vouches(process, CertifiedCheckpoint(parse_record(row), b"", None))
            elif row and key.startswith("attestor/vote/") and row[:32] in self._candidates:
                found = self._candidates[row[:32]]
                if found.record.proposer != process.me:
                    self._vouches(process, found)

    def _vouches(self, process, found):
        """Any two quorums share an honest validator, so it is enough to check each of those."""
        if process.machine.odd in PROPOSERS or found.conditions.restored.height == found.height:
            return
        key, included = (process, found.height - 1), {each.member for each in found.cut}
        members = self.outcomes[found.height - 1].conditions.members
        if not included:
            self.require(found.conditions.members != members, "it attests an idle checkpoint")
            return
        missed = self._missed(found.height - 1)
        # The exception in closing.py: nobody has waited for these.
        excused = missed - {member for member, _ in self._carried[key]}
        left_out = self._held_when_due.get(key, self._held(process)) - self._kinds(found.cut)
        # The keys that a restarted member sends after its masked update have no use.
        left_out -= {(member, False) for member, is_masked in self._kinds(found.cut) if is_masked}
        if any(self._deltas[it.delta_id].frame[:1] == b"H" for it in found.cut):
            # Nobody waits for a member that is not in a sliced round. It sends keys for the next.
            began = {it.header.sender for it in self._cuts[found.height - 1]}
            left_out -= {(member, False) for member in members - began}
        is_fair = all(member in excused for member, _ in left_out)
        self.require(is_fair, "it attests a round without an update that it held")
        if not self._is_summed(self._deltas[it.delta_id] for it in found.cut) and (
            members - included - missed
        ):
            waited_s = process.loop.time() - self._first_held_at.get(key, math.inf)
            is_late = waited_s >= (self._mesh.plan.deadline_s or 10) - 1e-6
            self.require(is_late, "it attests an incomplete round before the deadline")

    def _missed(self, height):
        """Those who may be excused: they were not in one of the last rounds.

        A member that has downloaded a checkpoint does not know who was in the very last one.
        """
        rounds = [at for at in range(1, height + 1) if self._cuts[at]]
        plan = self._mesh.plan
        back = 1 + (plan.masked or 3 * plan.sliced)
        back = len(rounds) if self._mesh.counts["downloads"] else back
        return {
            member
            for at in rounds[-back:]
            for member in self.outcomes[at - 1].conditions.members
            - {it.header.sender for it in self._cuts[at] if plan.masked or it.frame[:1] != b"S"}
        }

    # --- the result of a round --------------------------------------------------------------------

    def said(self, member, height, residual):
        is_first = (member, height) not in self._said
        self.require(is_first or not self._mesh.plan.masked, "two updates under one mask")
        self._said[member, height] = residual.copy()

    def _is_summed(self, cut):
        plan = self._mesh.plan
        return plan.masked or (plan.sliced and not any(is_dense(each.frame) for each in cut))

    def _applied(self, height, base):
        plan, cut = self._mesh.plan, self._cuts[height]
        before, after = self.outcomes[height - 1], self.outcomes[height]
        members, may_differ = len(before.conditions.members), False
        if is_summed := self._is_summed(cut):
            updates = {each: self._said[each, height - 2] for each in after.shares}
            self._require_no_honest_blame(after)
            if after.silent and plan.masked and plan.liars and any(after.shares.values()):
                # Beside a missing statement, a small error counts as a liar's own update.
                may_differ = True
            if updates and not any(after.shares.values()):
                self._rejected(updates)
                updates = {}
            least = max(
                3, (size := len(base.conditions(max(0, height - 3)).members)) - (size - 1) // 3
            )
            least = least if plan.masked else 1
            self._mesh.counts["repeated rounds"] += after.is_void
            sent = [each for each in self._cuts.get(height - 1, ()) if is_update(each.frame)]
            senders = {each.header.sender for each in sent}
            self.require(not updates or updates.keys() == senders, "a sum lacks a committed update")
        else:
            frames = (DenseFrame(each.frame, SCHEMA.layout, bits=plan.bits) for each in cut)
            values = (np.concatenate([*each]) for each in frames)
            updates = dict(zip((each.header.sender for each in cut), values, strict=True))
            least = plan.min_updates or members // 2 + 1
            self.require(len(updates) == len(cut), "a round has two updates of one member")
        expected = before.anchor.array.view(np.float32).astype(np.float64)
        if updates:
            self._mesh.counts["exact sums" if is_summed else "exact rounds"] += 1
            self.require(len(updates) >= least, "a round has too few updates")
            self._take_step(expected, updates)
        found = after.anchor.array.view(np.float32)
        is_right = np.allclose(found, expected, rtol=1e-6, atol=1e-5 if plan.sliced else 1e-7)
        self.require(is_right or may_differ, "a round is not its strategy's result")
        for member, values in updates.items():
            for mark in marks_of(values) if self._is_accountable(member) else ():
                self.require(mark not in self.counted[member], "a training counts twice")
                self.require(mark not in self._dropped[member], "a rejected update is added again")
                self.require(self._is_current(member, mark), "a training outlives a restore")
                self.counted[member].add(mark)

    def _require_no_honest_blame(self, outcome):
        self._mesh.counts["blamed liars"] += len(outcome.blamed)
        is_just = all(self._mesh.machines[each].odd for each in outcome.blamed)
        self.require(is_just, "an honest member is blamed")

    def _rejected(self, updates):
        """These trainings are dropped, so that no second sum differs from this one by a member."""
        self.require(self._mesh.plan.liars, "a sum of honest members is rejected")
        self._mesh.counts["rejected sums"] += 1
        for member, values in updates.items():
            self._dropped[member] |= {*marks_of(values)}

    def _restore(self, found):
        super()._restore(found)
        self.counted.clear()

    def _is_current(self, member, mark):
        return self.began_under[member, mark] == self.restored.number

    def _take_step(self, words, updates):
        rows, strategy = -np.float64([*updates.values()]), self._mesh.plan.strategy
        sizes = [self._mesh.machines[each].size for each in updates]
        change = np.median(rows, 0) if strategy == "median" else np.average(rows, 0, sizes)
        if strategy == "diloco":
            words[SIZE:] = 0.9 * words[SIZE:] + change
            change = 0.7 * (change + 0.9 * words[SIZE:])
        words[:SIZE] += change

    # --- each member's training -------------------------------------------------------------------

    def _is_accountable(self, member):
        return self._mesh.machines[member].odd not in UNACCOUNTABLE

    def trained(self, member, mark):
        """Call this once the training is on the member's disk, as an update or as its residual."""
        self._owed[member].add(mark)

    def interrupted(self, member):
        """A restart or a download may lose the masked update that is under way."""
        heights = [height for sender, height in self._said if sender == member]
        if heights and not self.is_readable[member]:
            self._owed[member] -= {*marks_of(self._said[member, max(heights)])}

    def account_for_deltas(self, process):
        """At the end, each training is either in the model or still with its member."""
        start = np.empty(SIZE, np.float32)
        process.publisher.sender.start(1.0, start)
        held = marks_of(process.model.live.array.view(np.float32)[:SIZE] - start)
        known = [*self.counted[process.me], *held]
        assert len(known) == len({*known}), "a training would count twice"
        owed = {each for each in self._owed[process.me] if self._is_current(process.me, each)}
        assert all(self._is_current(process.me, each) for each in held), "old training is kept"
        assert owed - self._dropped[process.me] <= {*known}, "a training is lost"
