"""A node's part in a restore: keeping checkpoints for one, and voting for it after a suspension.

A validator votes only for a checkpoint that it has, so a quorum can always carry out the decision.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress

import structlog

from shoal.consensus.ledger.changes import Change, ChangeKind
from shoal.node.common.signals import Watch
from shoal.node.daemon.node_state import NodeState
from shoal.node.member.cut_trigger import is_restoring
from shoal.node.network.transfers import FetchFailed

log = structlog.get_logger()

# After a suspension, training waits this long for the validators to decide on a restore.
DECISION_S = 20.0
AGAIN_S = 5.0
# The newest heights of a run that are kept, if the disk budget allows it.
HEIGHTS_MAX = 32


class Restores:
    """Follows the ledger's suspensions and restores."""

    def __init__(
        self,
        state: NodeState,
        vote: Callable[[Change], None],
        fetch: Callable[[int, Sequence[bytes]], Awaitable[None]],
    ) -> None:
        """`fetch` downloads the checkpoint of a height from some peers; it raises FetchFailed."""
        self._state, self._vote, self._fetch = state, vote, fetch
        self._seen_at: dict[tuple[bytes, int], float] = {}

    def _proposed(self) -> dict[bytes, int]:
        """The height to restore for each suspension or collapse that is not undone yet."""
        record = self._state.member.replica.ledger.oversight
        return {n: each.height for n, each in record.causes(record.restore.number + 1).items()}

    def _decided(self) -> int | None:
        model, replica = self._state.model, self._state.member.replica
        return replica.ledger.last_restore.height if is_restoring(model, replica) else None

    def is_awaited(self) -> bool:
        """Whether a restore is about to happen, so that training would be in vain."""
        now = asyncio.get_running_loop().time()
        number = self._state.member.replica.ledger.last_restore.number
        causes = [(each, number) for each in self._proposed()]
        self._seen_at = {each: self._seen_at.get(each, now) for each in causes}
        is_recent = any(now < each + DECISION_S for each in self._seen_at.values())
        return is_recent or self._decided() is not None

    def heights(self) -> Iterator[int]:
        """Yield the heights that a restore needs now, or may need after the present objections."""
        if (decided := self._decided()) is not None:
            yield decided
        yield from self._proposed().values()
        yield from self._state.member.replica.ledger.oversight.objections.values()

    def useful_heights(self) -> Iterator[int]:
        """Yield the heights that a run with an end keeps, the most useful ones first."""
        record, newest = self._state.member.replica.ledger.oversight, self._state.model.height
        if self._state.run_tokens():
            yield from sorted(record.clean.values())
            if not self._state.genesis.recipe.thins_checkpoints:
                yield from range(newest, max(0, newest - HEIGHTS_MAX), -1)

    async def run(self) -> None:
        """Work until cancelled."""
        state = self._state
        watch = Watch(state.ledger_changed, state.checkpoint_written)
        restored = None
        while True:
            if restored != (restored := state.model.conditions.restored) and restored.number:
                await state.best.choose()
            if state.node_id in state.member.replica.validators.keys:
                await self._as_validator()
            is_open = self._proposed() or self._decided() is not None
            await watch.wait(AGAIN_S if is_open else None)

    async def _as_validator(self) -> None:
        if (decided := self._decided()) is not None:
            await self._obtain(decided)
        elif (proposed := self._proposed()) and await self._obtain(min(proposed.values())):
            number = self._state.member.replica.ledger.last_restore.number + 1
            # The ledger may have changed during a download.
            if proposed == self._proposed():
                self._vote(Change(ChangeKind.RESTORE, term=number, height=min(proposed.values())))

    async def _obtain(self, height: int) -> bool:
        """Return whether a checkpoint is on this disk, after trying to download it."""
        directory = self._state.settings.node.directory
        place = directory / "checkpoints" / str(height)
        if height and not place.is_dir():
            with suppress(OSError):
                (directory / "archive" / str(height)).rename(place)
        if height and not place.is_dir():
            try:
                await self._fetch(height, self._state.links.connected)
            except FetchFailed as error:
                log.warning("restore.waiting", height=height, why=str(error))
                return False
        return True
