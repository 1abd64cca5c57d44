"""What the round loop needs in exact rounds: when it may train, and how it survives a restart.

A member trains once its last update is part of the model. In a lenient mesh (closing.py), it
also trains on alone while too few members are online. That training waits in a file.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from struct import Struct, error

import structlog

from shoal.aggregation.rules.exact_senders import ExactSender
from shoal.aggregation.rules.rule import Draft
from shoal.aggregation.sums.messages import is_update
from shoal.compression.dense import is_dense
from shoal.compression.frame import FrameError
from shoal.gossip.delta import HEADER_BYTES, DeltaHeader, DeltaReference
from shoal.node.common.atomic_files import write_durably
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.rounds.slow_members import Presence, named
from shoal.node.daemon.trainer import TrainerProcess
from shoal.node.member.closing import awaited, is_lenient, roll_call

log = structlog.get_logger()

UNSENT = "unsent.bin"
# The number of the node's last delta when it wrote the file, and the frame's height, steps and
# tokens.
_HEAD = Struct(">QQQQ")
# Other members may only be starting or restarting.
ALONE_AFTER_S = 5.0
ALONE = (
    "too few members are online to close a round, so this node trains alone, and sends that "
    "training when they return"
)


class ExactRounds:
    """One node's own training in a mesh with exact rounds."""

    def __init__(
        self,
        publisher: Publisher,
        trainer: TrainerProcess,
        directory: Path,
        presence: Callable[[], Presence],
    ) -> None:
        assert isinstance(publisher.sender, ExactSender), "the mesh has exact rounds"
        self._sender, self._model, self._facts = publisher.sender, publisher.model, publisher.facts
        self._me, self._trainer, self._presence = publisher.identity.node_id, trainer, presence
        self._path = directory / UNSENT
        self._stalled_at: float | None = None
        self._is_alone = self._has_file = False

    @property
    def basis(self) -> int:
        """What the weight of this node's last round counts."""
        return self._sender.basis

    def may_train(self, *, is_last: bool = False) -> bool:
        """Whether the next round may begin. is_last: whether the run ends with it."""
        self._sender.is_last_round = is_last
        if self._sender.can_send(self._model.conditions) and not self._sender.has_unsent:
            self._stalled_at, self._is_alone = None, False
            if self._has_file:
                self._path.unlink(missing_ok=True)
                self._has_file = False
            return True
        if not is_lenient(self._model.mesh()):
            return False
        presence, now = self._presence(), asyncio.get_running_loop().time()
        online = self._model.conditions.members - presence.offline
        if presence.has_quorum and len(online) >= roll_call(self._model).minimum:
            self._stalled_at = None
            return False
        self._stalled_at = self._stalled_at or now
        if now >= self._stalled_at + ALONE_AFTER_S and not self._is_alone:
            self._is_alone = True
            log.warning("training.fallback", what=ALONE)
            self._trainer.warn(ALONE)
        return now >= self._stalled_at + ALONE_AFTER_S

    def note_awaited(self) -> None:
        """Show whom the round is waiting for, and whom the last one has left out."""
        roll, presence, facts = roll_call(self._model), self._presence(), self._facts
        missing = awaited(roll, self._model.mesh(), presence.offline)
        facts.awaited = tuple((missing if presence.has_quorum else presence.offline) - {self._me})
        if not facts.skipped.issuperset(missed := self._model.tally.left_out - {self._me}):
            facts.skipped.update(missed)
            log.warning("round.incomplete", without=named(missed, presence.names))

    async def store_unsent(self) -> None:
        """Write the training that could not be sent to disk."""

        def write() -> None:
            draft = self._sender.unsent()
            if draft.steps:
                head = _HEAD.pack(self._facts.sequence, draft.height, draft.steps, draft.tokens)
                write_durably(self._path, head + draft.frame, private=True)

        self._has_file = True
        await self._model.compute(write)

    async def resume(self) -> None:
        """After a restart, take up the last update and the training that was not sent."""
        newest, unsent = None, None
        if header := await self._model.deltas.newest_header(self._me):
            reference = DeltaHeader.from_bytes(header[:HEADER_BYTES]).reference
            (newest,) = await self._model.deltas.load([reference])
        with suppress(OSError, error):
            data = await asyncio.to_thread(self._path.read_bytes)
            self._has_file = True
            sequence, height, steps, tokens = _HEAD.unpack_from(data)
            last = newest.header.sequence if newest else self._facts.sequence
            # Any later update has included it.
            if sequence <= last and await self._are_keys(range(sequence + 1, last + 1)):
                unsent = Draft(data[_HEAD.size :], height, steps, tokens)
        try:
            await self._model.compute(lambda: self._sender.resume(newest, unsent))
        except FrameError:
            self._trainer.warn(f"{UNSENT} is damaged, so the training that it held is lost")

    async def _are_keys(self, sequences: range) -> bool:
        """Whether this node's deltas with these numbers are known to hold no training."""
        for sequence in sequences:
            (delta,) = await self._model.deltas.load([DeltaReference(self._me, sequence, b"")])
            if delta is None or is_dense(delta.frame) or is_update(delta.frame):
                return False
        return True
