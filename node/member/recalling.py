"""Before signing anything, ask the other members which signatures of this node's key they hold.

Until enough of them have answered (consensus/recall.py), the node follows the log and trains, but
signs neither votes nor deltas. If they hold votes that are missing from its disk, it stops, now and
at every later start. Forgotten deltas are harmless, because sequence numbers may be skipped: the
node continues above the newest one that the others have. With differential privacy, however, all
deltas must be known, since each one uses privacy budget.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import structlog

from shoal.consensus.recall import Recall
from shoal.consensus.replica import Replica
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import short
from shoal.node.identity.signed_statements import delta_sequence
from shoal.node.member.calls import AskWhatIsHeld, CountStart, Retire
from shoal.node.member.events import Blame, CountOn, MaySign
from shoal.node.member.procedures import Procedure, Procedures
from shoal.node.member.views import Model, Training

log = structlog.get_logger()

ASK_AGAIN_S = 1.0
# The validators refuse a newcomer until its join is ordered, and each refusal costs them a TLS
# handshake. It still asks now and then, since a key that has run before may get no link otherwise.
NEWCOMER_ASK_S = 20.0
# Sequence numbers skipped above the newest known delta, in case no responder has seen the latest.
SKIPPED = 16


@dataclass
class Recalling:
    """Asks until enough validators have answered; consensus/recall.py makes the decision."""

    run: Procedures
    me: bytes
    memory: Recall
    replica: Replica
    model: Model
    training: Training
    is_private: bool
    begin_voting: Callable[[], None]
    _is_certain: bool = False
    _has_forgotten: bool = False
    _asked: set[bytes] = field(default_factory=set)

    def watch(self) -> Procedure[None]:
        """Raises DamagedError if this directory has forgotten votes."""
        self._decide()
        if not self._is_certain:
            log.info(
                "recall.asking",
                why=(
                    "this node signs nothing until the other members confirm that it has not lost "
                    "any votes"
                ),
            )
        while True:
            if not self._is_certain:
                yield from self.run.until(self._is_member, NEWCOMER_ASK_S)
                self._ask_all()
                self._decide()
            # What this node learns of its own deltas while it catches up.
            yield from self._count_on(self._floor())
            if self._is_certain:
                yield from self.run.until(lambda: self._floor() > self.training.sequence)
            yield from self.run.sleep(ASK_AGAIN_S)

    def _is_member(self) -> bool:
        return self.me in self.replica.ledger.members or self.me in self.replica.validators.keys

    def _floor(self) -> int:
        return self.model.index.settled.floor(self.me)

    def _ask_all(self) -> None:
        members = self.replica.ledger.members
        for peer in self.replica.validators.keys:
            if peer not in (self.me, *self._asked) and peer in members and self.memory.lacks(peer):
                self.run.start(self._ask(peer, members[peer].address))

    def _ask(self, peer: bytes, address: str) -> Procedure[None]:
        self._asked.add(peer)
        try:
            held = yield from AskWhatIsHeld(peer, address)
        except PeerError as error:
            self.run.emit(Blame(peer, error.reason))
            held = None
        # A late answer may hold votes that this node has made since.
        if held is not None and not self._is_certain:
            if not self.memory.knows(held.votes):
                yield from self._end("votes")
            yield from self._count_on(delta_sequence(held.delta, self.model.mesh_id, self.me))
            yield from CountStart(held.boot)
            log.info("recall.answered", peer=short(peer))
            self.memory.answered(peer)
            self._decide()
        self._asked.remove(peer)

    def _decide(self) -> None:
        if self._is_certain or self._has_forgotten:
            return
        if self.memory.is_complete(self.replica.validators):
            self._is_certain = True
            self.run.emit(MaySign())
            self.begin_voting()
            log.info("recall.complete")

    def _count_on(self, sequence: int) -> Procedure[None]:
        if sequence <= self.training.sequence:
            return
        if self.is_private:
            yield from self._end("deltas (of unknown privacy cost)")
        log.warning("recall.forgot-deltas", known=self.training.sequence, others_have=sequence)
        self.run.emit(CountOn(sequence + SKIPPED))

    def _end(self, what: str) -> Procedure[None]:
        # Others may answer while this goes to the disk.
        self._has_forgotten = True
        yield from Retire(
            f"other members hold {what} signed by this key that are missing from its directory: "
            "the directory is an older copy, it lost its newest writes, or another process uses "
            "the same key"
        )
