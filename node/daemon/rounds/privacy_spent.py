"""The durable record of the privacy budget that this node has spent."""

import json
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from shoal.gossip.delta import DeltaHeader
from shoal.node.daemon.publisher import Publisher
from shoal.node.daemon.trainer import TrainingFailed

# The database key of the record.
SPENT = "privacy"


class PrivacySpent:
    """Keeps the record and the node's status up to date. `remember` writes a value durably."""

    def __init__(
        self, publisher: Publisher, remember: Callable[[str, bytes], Awaitable[None]]
    ) -> None:
        self._me, self._model = publisher.identity.node_id, publisher.model
        self._facts, self._remember = publisher.facts, remember
        # The newest delta of this node that peers hold.
        self._newest_at_peers = 0

    def on_own_delta(self, header: DeltaHeader) -> None:
        """Note a delta of this node, which may stem from an earlier process."""
        self._newest_at_peers = max(self._newest_at_peers, header.sequence)
        self._facts.epsilon = max(self._facts.epsilon, header.spent / 1000)

    async def record(self, spent: Mapping[str, Any]) -> None:
        """Persist the cost of a round, before anything derived from the round is sent.

        Raises TrainingFailed if this node has spent more than its directory records.
        """
        settled = self._model.index.settled.floor(self._me)
        if max(settled, self._newest_at_peers) > self._facts.sequence:
            raise TrainingFailed(
                "this node's directory is an outdated copy or a backup: other members hold "
                "updates from this node that the directory has no record of. The privacy "
                "budget spent is therefore unknown; join again with a new directory on the machine "
                "that ran this node, which has a record of it"
            )
        # Rounded up as in delta headers, so that all reports agree.
        epsilon = max(self._facts.epsilon, math.ceil(1000 * spent["epsilon"]) / 1000)
        await self._remember(SPENT, json.dumps({**spent, "epsilon": epsilon}).encode())
        self._facts.epsilon = epsilon
        self._facts.steps_left = spent["steps_left"]
