"""The members' combined score of a run's last checkpoint under secure aggregation. No network I/O.

Members publish their totals only under masks (aggregation/sums/single_sum.py). Like other scores,
the result is not verified and is only displayed.
"""

import json
import os
from collections.abc import Awaitable, Callable, Collection, Mapping

from shoal.aggregation.sums.groups import Group
from shoal.aggregation.sums.single_sum import (
    NONCE_BYTES,
    Summand,
    is_large_enough,
    masked,
    unmasked,
)
from shoal.node.daemon.member_scores import TOKENS_MAX
from shoal.node.identity.identity import Identity
from shoal.node.telemetry.status_client import StatusReply
from shoal.proto import inspect_pb2
from shoal.training.scores import Score, from_totals, totals_of

# The database key of this node's summand and of the sum.
STORED_SUM = "summed validation score"
# After its own score, a node waits this long for slower members before it proposes a group without
# them. That leaves time for the sum before `--until-done` stops it.
PATIENCE_S = 45.0


class ScoreSum:
    """One node's part in the sum for the newest weights that it has scored in full.

    The weights are named by their Merkle root. A later checkpoint may have the same weights and one
    member fewer, and a second sum would then reveal that member's score.
    """

    def __init__(
        self, identity: Identity, remember: Callable[[str, bytes], Awaitable[None]]
    ) -> None:
        self._identity, self._me, self._remember = identity, identity.node_id, remember
        # What other members see of this node's score.
        self.message = inspect_pb2.MaskedScore()
        self._total: tuple[Score, int] | None = None
        self._peers: dict[bytes, Summand] = {}
        self._began_s = 0.0

    def restore(self, stored: bytes | None) -> None:
        """Load what was stored before this start."""
        if stored:
            message, total = json.loads(stored)
            self.message.ParseFromString(bytes.fromhex(message))
            self._total = total and (Score.from_json(total[0]), total[1])

    def total(self, root: bytes) -> tuple[Score, int] | None:
        """Return the combined score of these weights and its number of members, if known."""
        return self._total if root == self.message.root else None

    async def advance(
        self,
        root: bytes,
        own: Score,
        members: Collection[bytes],
        replies: Mapping[bytes, StatusReply],
        now_s: float,
    ) -> None:
        """Take the steps that the current statuses of the reachable peers allow."""
        if root != self.message.root:
            self.message = inspect_pb2.MaskedScore(root=root, nonce=os.urandom(NONCE_BYTES))
            self._total, self._peers, self._began_s = None, {}, now_s
        replies = {peer: each for peer, each in replies.items() if peer in members}
        # A peer that has stopped cannot join a group any more, but its masked score still counts.
        self._peers = {peer: each for peer, each in self._peers.items() if each.masked} | {
            peer: _summand(each.masked_score)
            for peer, each in replies.items()
            if each.masked_score.root == root and len(each.masked_score.nonce) == NONCE_BYTES
        }
        is_complete = all(peer in self._peers or not _will_score(r) for peer, r in replies.items())
        group = self._group(members, is_complete or now_s >= self._began_s + PATIENCE_S)
        if not group or not self._summands().keys() >= {*group}:
            return
        totals = totals_of(own)
        if self._me in group and not self.message.masked:
            await self._mask(totals, group)
        if sums := unmasked([self._summands()[each] for each in group], len(totals)):
            score = from_totals(dict(zip(totals, sums, strict=True)))
            if score and 0 <= score.generated <= score.count <= len(group) * TOKENS_MAX:
                self._total = score, len(group)
                await self._store(self.message)

    def _summands(self) -> dict[bytes, Summand]:
        return self._peers | {self._me: _summand(self.message)}

    def _group(self, members: Collection[bytes], may_propose: bool) -> Group:
        """Return the group that this node or else a peer has chosen, or a new one, or ()."""
        groups = [_summand(self.message).group, *(each.group for each in self._peers.values())]
        groups += [tuple(sorted(self._summands()))] if may_propose else []
        known = (each for each in groups if {*each} <= {*members})
        return next((each for each in known if is_large_enough(each, len(members))), ())

    async def _mask(self, totals: Mapping[str, float], group: Group) -> None:
        summand = masked(
            [*totals.values()],
            self._me,
            {each: self._summands()[each].nonce for each in group},
            context=self.message.root + json.dumps([*totals]).encode(),
            shared_with=self._identity.shared_with,
        )
        message = inspect_pb2.MaskedScore(root=self.message.root, **summand._asdict())
        # Stored first, so that a restart cannot put this score into a second group.
        await self._store(message)
        self.message = message

    async def _store(self, message: inspect_pb2.MaskedScore) -> None:
        total = self._total and (self._total[0].to_json(), self._total[1])
        stored = json.dumps([message.SerializeToString().hex(), total])
        await self._remember(STORED_SUM, stored.encode())


def _summand(message: inspect_pb2.MaskedScore) -> Summand:
    return Summand(message.nonce, tuple(message.group), message.masked)


def _will_score(reply: StatusReply) -> bool:
    return reply.training.state in ("training", "finished") and not reply.training.by_program
