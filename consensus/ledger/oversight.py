"""The ledger's record of harmful members, and of decisions to return to an earlier checkpoint.

A member that measures harm in another's updates *objects* to it. That is an opinion, which may be
wrong about unfamiliar data, so it takes more than two thirds of the other members to *suspend* one.
A suspended member keeps its seat and its vote, but its updates do not count until a quorum of the
validators admits it again. A *restore* is always decided by such a quorum.
Where no culprit can be named, members object to NOBODY, which records a *collapse* of the model.

A member that finds another one only different *reports* that, with what it costs. Reports decide
nothing. They let all members tell their operators the same, who may then set that member aside.
"""

from collections.abc import Collection, Container, Iterable
from dataclasses import dataclass, field
from statistics import median_low
from typing import NamedTuple

from shoal.consensus.ledger.changes import NOBODY, TERM_HEIGHTS, Change, ChangeKind
from shoal.consensus.ledger.fields import ID_BYTES, Reader, u16, u64

# With fewer other members, there is no majority to compare with.
JUDGES_MIN = 3
OBJECTIONS_MAX, OBJECTIONS_PER_MEMBER = 768, 8
REPORTS_MAX = 256
# A cost is in thousandths of the reporter's loss. 0 withdraws a report.
WHOLE_LOSS, COST_UNKNOWN = 1000, 0xFFFF
# Former members whose clean height is remembered, and the limit of all entries.
FORMER_MAX, MEMBERS_MAX = 64, 1024


class Restore(NamedTuple):
    """The newest decision to continue from an earlier height. Decisions are numbered from 1."""

    number: int = 0
    height: int = 0


class Suspension(NamedTuple):
    """height: the checkpoint that its objectors would restore; restores: those decided before.

    There are no objections if the validators have set the member aside.
    """

    objections: int
    height: int
    restores: int


class CostReport(NamedTuple):
    """What another member's difference cost a member at a checkpoint."""

    height: int = 0
    cost: int = 0


def objections_needed(judges: int) -> int:
    """How many of the other members with data must object. They include an honest majority."""
    return max(JUDGES_MIN, 2 * judges // 3 + 1)


@dataclass(slots=True)
class Oversight:
    """Part of the ledger.

    A mesh from before genesis format 8 has certified snapshots without it. There it is dormant,
    and no part of a snapshot, until the first operation that needs it.
    """

    restore: Restore = Restore()  # noqa: RUF009 - it is immutable
    # Objections count only in the term that they name, so that they expire and cannot be replayed.
    term: int = 0
    # For each member, the last checkpoint before its first delta.
    clean: dict[bytes, int] = field(default_factory=dict)
    # The height that each objector would restore, by (accused, objector).
    objections: dict[tuple[bytes, bytes], int] = field(default_factory=dict)
    suspended: dict[bytes, Suspension] = field(default_factory=dict)
    # The newest report, by (member, reporter).
    reports: dict[tuple[bytes, bytes], CostReport] = field(default_factory=dict)
    is_dormant: bool = False
    # The newest collapse. A snapshot lists it as the suspension of NOBODY.
    collapse: Suspension | None = None

    def causes(self, number: int) -> dict[bytes, Suspension]:
        """Return the suspensions, and any collapse, that ask for the restore of this number."""
        return {n: each for n, each in self._with_collapse().items() if each.restores == number - 1}

    def _with_collapse(self) -> dict[bytes, Suspension]:
        return ({NOBODY: self.collapse} if self.collapse else {}) | self.suspended

    @property
    def undoes_collapse(self) -> bool:
        """Whether the newest restore has a collapse as its only cause."""
        asked = {n: each.height for n, each in self.causes(self.restore.number).items()}
        return asked == {NOBODY: self.restore.height}

    def clean_heights(self, members: Iterable[bytes]) -> dict[bytes, int]:
        """Return `clean`. Without a record, only the genesis is known to be clean."""
        return dict.fromkeys(members, 0) if self.is_dormant else self.clean

    def wake(self, members: Iterable[bytes]) -> None:
        """Begin the record, if it is dormant."""
        self.clean, self.is_dormant = self.clean_heights(sorted(members)), False

    def objectors(self, member: bytes) -> list[bytes]:
        """The members that currently object to this one."""
        return [objector for accused, objector in self.objections if accused == member]

    def refusal(self, change: Change, objector: bytes, judges: Collection[bytes]) -> str | None:
        """Why an objection does not count. `judges` excludes the accused."""
        if change.term != self.term:
            return "wrong-term"
        if change.member in self.suspended or change.member in self.causes(self.restore.number + 1):
            return "suspended-already"
        if objector not in judges or len(judges) < JUDGES_MIN:
            return "not-a-judge"
        if (change.member, objector) in self.objections:
            return "already-approved"
        own = sum(each == objector for _, each in self.objections)
        is_full = own >= OBJECTIONS_PER_MEMBER or len(self.objections) >= OBJECTIONS_MAX
        return "too-many-objections" if is_full else None

    def object_to(self, change: Change, objector: bytes, judges: Collection[bytes]) -> None:
        """Count an objection that `refusal` has accepted."""
        member = change.member
        self.objections[member, objector] = change.height
        heights = [self.objections[member, it] for it in self.objectors(member) if it in judges]
        if len(heights) >= objections_needed(len(judges)):
            found = Suspension(len(heights), median_low(heights), self.restore.number)
            if member == NOBODY:
                self.collapse = found
            else:
                self.suspended[member] = found
            self._next_term()

    def report_refusal(
        self, change: Change, reporter: bytes, judges: Container[bytes]
    ) -> str | None:
        """Why a report does not count. `judges` excludes the member that it concerns."""
        pair = change.member, reporter
        if change.member in self.suspended:
            return "suspended-already"
        if reporter not in judges:
            return "not-a-judge"
        if WHOLE_LOSS < change.cost < COST_UNKNOWN:
            return "bad-change"
        if change.height <= self.reports.get(pair, CostReport()).height:
            return "stale-height"
        own = sum(each == reporter for _, each in self.reports)
        is_full = own >= OBJECTIONS_PER_MEMBER or len(self.reports) >= REPORTS_MAX
        return "too-many-reports" if is_full and pair not in self.reports else None

    def forget(self, member: bytes) -> None:
        """Drop the suspension of a member that has left, and the reports by it and about it."""
        self.suspended.pop(member, None)
        self.reports = {pair: each for pair, each in self.reports.items() if member not in pair}

    def decide_restore(self, change: Change) -> None:
        """Record a quorum's decision. The reports were about the updates that it drops."""
        if change.kind is ChangeKind.SET_ASIDE:
            self.suspended[change.member] = Suspension(0, change.height, self.restore.number)
            self._next_term()
        self.restore, self.reports = Restore(change.term, change.height), {}

    def reinstate(self, member: bytes) -> None:
        """End a suspension."""
        del self.suspended[member]
        self._next_term()

    def committed(self, height: int, senders: Iterable[bytes], members: Container[bytes]) -> None:
        """Record a checkpoint with the deltas of these senders."""
        if self.is_dormant:
            return
        for sender in senders:
            self.clean.setdefault(sender, height - 1)
        for former in [each for each in self.clean if each not in members][:-FORMER_MAX]:
            del self.clean[former]
        if height % TERM_HEIGHTS == 0:
            self._next_term()

    def _next_term(self) -> None:
        self.term += 1
        self.objections = {}

    def to_bytes(self, *, is_last: bool = True) -> bytes:
        """Encode the record, which may end a snapshot; `read_oversight` is the inverse."""
        objections, suspended = self.objections.items(), self._with_collapse().items()
        lists = [
            [member + u64(height) for member, height in self.clean.items()],
            [accused + objector + u64(height) for (accused, objector), height in objections],
            [member + b"".join(map(u64, each)) for member, each in suspended],
        ]
        # An empty list at the end is left out, so that older snapshots remain canonical.
        if (reports := self.reports.items()) or not is_last:
            lists.append([b"".join((*pair, u64(it.height), u16(it.cost))) for pair, it in reports])
        head = b"".join(map(u64, (*self.restore, self.term)))
        return head + b"".join(u16(len(each)) + b"".join(each) for each in lists)


def read_oversight(reader: Reader) -> Oversight:
    """Read the record from a snapshot; raises ConsensusError."""
    record = Oversight(Restore(reader.u64(), reader.u64()), reader.u64())
    for _ in range(reader.count(MEMBERS_MAX + FORMER_MAX)):
        member = reader.take(ID_BYTES)
        record.clean[member] = reader.u64()
    for _ in range(reader.count(OBJECTIONS_MAX)):
        pair = reader.take(ID_BYTES), reader.take(ID_BYTES)
        record.objections[pair] = reader.u64()
    for _ in range(reader.count(MEMBERS_MAX + 1)):
        member = reader.take(ID_BYTES)
        record.suspended[member] = Suspension(reader.u64(), reader.u64(), reader.u64())
    record.collapse = record.suspended.pop(NOBODY, None)
    for _ in range(0 if reader.is_at_end else reader.count(REPORTS_MAX)):
        pair = reader.take(ID_BYTES), reader.take(ID_BYTES)
        record.reports[pair] = CostReport(reader.u64(), reader.u16())
    return record
