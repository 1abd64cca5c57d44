"""After each committed cut, measure whether one member's deltas made the model worse.

aggregation/weighting/spot_check.py selects the member and judges the result. The measurement runs
in the training process, between two steps, on this node's validation data. After two harmful
results in a row, a validator submits an objection to the ledger (consensus/ledger/changes.py). It
repeats the objection in each new term and epoch while the result stands.

Spot checks run only if the mesh parameter evict_harmful is set. Cuts are skipped during a
measurement, in the pause after it, and while this node is behind.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import structlog
from numpy.typing import NDArray

from shoal.aggregation.rules.clear import weigh
from shoal.aggregation.weighting.spot_check import (
    HARMLESS,
    Comparison,
    Strikes,
    at_full_trust,
    compare,
    draw,
    others_progressed,
)
from shoal.compression.codec import SparseDelta
from shoal.consensus.ledger.changes import objection
from shoal.consensus.replica import Replica
from shoal.gossip.anchor import Anchor
from shoal.gossip.delta import Delta, DeltaReference
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.schema import ModelSchema
from shoal.node.daemon.shared_model import Before, SharedModel
from shoal.node.daemon.trainer import TrainerProcess
from shoal.node.identity.identity import Identity, short
from shoal.node.membership.membership import approval
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint

log = structlog.get_logger()

# A check is followed by a pause of SPOT_CHECK_REST times its duration, which limits checks
# to 5 % of the time.
SPOT_CHECK_REST = 20


class NewestCut(NamedTuple):
    """A cut that this node has just applied, with the states before and after."""

    found: CertifiedCheckpoint
    before: Before
    after: Anchor


class CutDelta(NamedTuple):
    """A delta of a cut: its increments, and those with its sender at full trust (int32 [T, 4])."""

    sparse: SparseDelta
    added: NDArray[np.int32]
    believed: NDArray[np.int32]


def read(delta: Delta, schema: ModelSchema, settled: SettledState) -> CutDelta:
    """Decode a delta. `settled` is the state against which its cut was checked."""
    header, sparse, added = weigh(delta, settled, schema)
    return CutDelta(
        sparse, added, at_full_trust(added, settled.terms(header.height).trusted[header.sender])
    )


def without(anchor: Anchor, cut_deltas: Sequence[CutDelta]) -> Anchor:
    """The model after a cut, minus the exact contribution of some deltas."""
    rest = anchor.copy()
    for each in cut_deltas:
        rest.undo(each.sparse, each.added)
    return rest


def with_all_of(anchor: Anchor, cut_deltas: Sequence[CutDelta]) -> Anchor:
    """A model plus these deltas at full trust."""
    whole = anchor.copy()
    for each in cut_deltas:
        whole.apply(each.sparse, each.believed)
    return whole


class SpotChecks:
    """Checks one member per cut, the same one on every node."""

    def __init__(
        self,
        identity: Identity,
        model: SharedModel,
        replica: Replica,
        strikes: Strikes,
        submit: Callable[[bytes], None],
    ) -> None:
        self.strikes = strikes
        self._rest_until = 0.0
        self._identity = identity
        self._model = model
        self._replica = replica
        self._submit = submit

    def of(
        self, trainer: TrainerProcess, found: CertifiedCheckpoint
    ) -> Callable[[], Awaitable[None]] | None:
        """The check of the newest checkpoint, `found`; None if there is nothing to check."""
        before = self._model.before
        if before is None or self._replica.ledger.height > found.height:
            return None
        resting = asyncio.get_running_loop().time() < self._rest_until
        if resting or not self._model.mesh().evict_harmful:
            return None
        return partial(self._check, trainer, NewestCut(found, before, before.after))

    async def _check(self, trainer: TrainerProcess, cut: NewestCut) -> None:
        """Select a member, measure its effect, and object if necessary; raises TrainingFailed."""
        trusted = cut.found.terms.trusted
        senders = {
            entry.member: trusted[entry.member]
            for entry in cut.found.cut
            if entry.member in trusted
        }
        if not senders:
            return
        member = draw(cut.found.record.digest, cut.found.height, senders)
        if member != self._identity.node_id:
            own = [entry for entry in cut.found.cut if entry.member == member]
            compared = await self._compare(trainer, cut, own)
            if compared is not None:
                self._judge(member, compared, cut.found.height)
        self._object()

    async def _compare(
        self, trainer: TrainerProcess, cut: NewestCut, own: Sequence[DeltaReference]
    ) -> Comparison | None:
        """Compare the model with and without a member's deltas and, if they harm, also their effect
        alone; None if that cannot be measured."""
        deltas = [*filter(None, await self._model.deltas.load(own))]
        if len(deltas) < len(own):
            return None

        async def losses(make: Callable[[], Anchor]) -> list[float]:
            async with trainer.evaluating:
                slot = trainer.evaluation_slot()
                await self._model.compute(lambda: make().write_weights(slot))
                found = await trainer.batch_losses(f"spot check {cut.found.height}")
            now = asyncio.get_running_loop().time()
            self._rest_until = max(self._rest_until, now) + SPOT_CHECK_REST * found.seconds
            return found.losses

        schema, start = cut.after.schema.trainable, cut.before.anchor
        cut_deltas = await self._model.compute(
            lambda: [read(delta, schema, cut.before.settled) for delta in deltas]
        )
        rest = await self._model.compute(lambda: without(cut.after, cut_deltas))
        others = await losses(lambda: rest)
        among = compare(await losses(lambda: with_all_of(rest, cut_deltas)), others)
        if among is None or not among.is_harmful:
            return among
        before = await losses(lambda: start)
        if not others_progressed(before, others):
            return HARMLESS
        return compare(await losses(lambda: with_all_of(start, cut_deltas)), before)

    def _judge(self, member: bytes, compared: Comparison, height: int) -> None:
        self.strikes.judge(member, harmful=compared.is_harmful)
        if compared.is_harmful:
            log.warning(
                "member.harmful",
                member=short(member),
                height=height,
                nats=round(compared.nats, 4),
                standard_error=round(compared.error, 4),
                strikes=self.strikes.of(member),
            )

    def _object(self) -> None:
        """Submit objections that the ledger does not have yet, if they would count."""
        replica = self._replica
        for member in self.strikes.objected():
            change = objection(member, replica.ledger.height)
            epoch = replica.validators.epoch
            operation = approval(self._identity, self._model.mesh_id, epoch, change)
            # Skipped if this node does not vote, has objected already, or the member is gone.
            if replica.check(operation) is None:
                log.warning("member.objected", member=short(member), term=change.term)
                self._submit(operation)
