"""Sign and publish this node's deltas and its keys for secure aggregation."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, fields
from functools import partial

import structlog

from shoal.aggregation.rules.rule import Draft, Sender
from shoal.gossip.delta import DeltaHeader, make_delta
from shoal.gossip.errors import DeltaError
from shoal.node.daemon.round_facts import RoundFacts
from shoal.node.daemon.shared_model import SharedModel
from shoal.node.identity.identity import Identity
from shoal.node.settings.disclosures import Disclosed
from shoal.node.telemetry.run_events import Stages

log = structlog.get_logger()

# How often to check whether a finished run has been extended.
POLL_S = 1.0


@dataclass(slots=True)
class Publisher:
    """Signs and publishes this node's updates. `certain` is set once the node may sign."""

    identity: Identity
    model: SharedModel
    sender: Sender
    facts: RoundFacts
    certain: asyncio.Event
    disclosed: Disclosed = field(default_factory=lambda: Disclosed(None))

    async def publish(self, draft: Draft, stages: Stages) -> None:
        """Number, sign, store and add a delta, which the member announces. Raises DeltaError."""
        self.facts.sequence += 1
        spent = round(1000 * self.facts.epsilon)
        # Only `spent` is optional; without a budget it is 0.
        names = (each.name for each in fields(DeltaHeader) if spent or each.name != "spent")
        self.disclosed.require("header", names)
        with stages("sign"):
            delta = make_delta(
                draft.frame,
                mesh_id=self.model.mesh_id,
                sender=self.identity.node_id,
                sequence=self.facts.sequence,
                height=draft.height,
                steps=draft.steps,
                tokens=draft.tokens,
                sign=self.identity.sign,
                spent=spent,
            )
        with stages("publish"):
            await self.model.add(delta, own=True, sparse=draft.sparse)

    async def wait_for_change(self, limit_s: float = POLL_S) -> None:
        """Wait until the model or the length of the run may have changed."""
        # A new member triggers a checkpoint, but new parameters do not, so poll as well.
        with suppress(TimeoutError):
            async with asyncio.timeout(min(limit_s, POLL_S)):
                await self.model.wait_for_change()

    async def wait_for_commit(self) -> None:
        """Like `wait_for_change`, for whatever does not depend on the pending deltas."""
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_S):
                await self.model.wait_for_commit()

    async def send_unsent(self, may_send: Callable[[], bool]) -> None:
        """In exact rounds, publish earlier training whenever `may_send`, until cancelled."""
        if not self.model.rule.is_exact:
            return
        sender = self.sender
        await self.certain.wait()
        while True:
            conditions = self.model.conditions
            if sender.has_unsent and sender.can_send(conditions) and self._is_member and may_send():
                try:
                    if draft := await self.model.compute(partial(sender.next_delta, conditions)):
                        await self.publish(draft, Stages())
                except DeltaError as error:
                    log.warning("round.refused", round=self.facts.sequence, why=str(error))
            await self.wait_for_commit()

    @property
    def _is_member(self) -> bool:
        return self.identity.node_id in self.model.conditions.members

    async def send_keys(self, *, trains: bool, length: Callable[[], int]) -> None:
        """Publish secure-aggregation keys after each checkpoint, if required, until cancelled.

        `length` returns the tokens after which the run ends, or 0.
        """

        def still_trains() -> bool:
            state, end = self.facts.state, length()
            is_over = self.model.conditions.tokens >= end if end else state == "finished"
            # A last round whose sum fails is repeated.
            is_over &= self.model.tally.is_applied() or not self.model.rule.is_exact
            is_spent = self.facts.has_spent_budget(self.model.mesh_now.local_steps)
            has_stopped = self.facts.is_withheld or state.startswith("failed")
            return trains and not (is_over or is_spent or has_stopped)

        if self.model.rule.is_open:
            return
        await self.certain.wait()
        while True:
            while not self.sender.owes_keys(trains=still_trains()):
                await self.wait_for_change()
            try:
                if draft := await self.model.compute(
                    partial(self.sender.keys, trains=still_trains())
                ):
                    self.sender.keys_made += 1
                    await self.publish(draft, Stages())
            except DeltaError as error:
                # This node has meanwhile left the mesh.
                log.info("keys.refused", why=str(error))
