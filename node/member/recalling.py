"""Asks the other members what they hold from this node's key before it signs anything.

Until enough of them have answered (consensus/recall.py) the node follows the log and trains, and
signs neither votes nor deltas. If they hold votes that its disk does not know, it ends, now and at
every later start. Forgotten deltas harm nobody, since a number may be left out: it counts on above
the newest one that others have. Only where privacy has a price must they all be known.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import structlog

from shoal.consensus.recall import Recall
from shoal.consensus.replica import Replica
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import short
from shoal.node.identity.signed_statements import delta_sequence
from shoal.node.member.events import Blame, CountOn, MaySign
from shoal.node.member.jobs import AskWhatIsHeld, CountStart, Retire
from shoal.node.member.procedures import Procedure, Procedures
from shoal.node.member.views import Model, Training

log = structlog.get_logger()

ASK_AGAIN_S = 1.0
# Numbers left out above the newest known delta, for those that nobody who answers has seen.
SKIPPED = 16


@dataclass
class Recalling:
    """Asks until enough validators have answered; what it decides is in consensus/recall.py."""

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
            log.info("recall.asking", why="nothing is signed until others say what they hold")
        while True:
            if not self._is_certain:
                self._ask_all()
                self._decide()
            # What this node learns of its own deltas while it catches up.
            yield from self._count_on(self.model.index.settled.floor(self.me))
            yield from self.run.sleep(ASK_AGAIN_S)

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
            yield from self._end("deltas, whose cost in privacy is unknown,")
        log.warning("recall.forgot-deltas", known=self.training.sequence, others_have=sequence)
        self.run.emit(CountOn(sequence + SKIPPED))

    def _end(self, what: str) -> Procedure[None]:
        # Others may answer while this goes to the disk.
        self._has_forgotten = True
        yield from Retire(
            f"other members hold {what} of this key that its directory does not know: it is an "
            "older copy, it has lost its newest writes, or another process uses the same key"
        )
