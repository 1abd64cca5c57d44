"""The rounds of a mesh with `privacy.full_batch`, which wait for all members (lockstep.py)."""

import math

from shoal.gossip.masking.groups import MEMBERS_MIN
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.node.daemon.round import OWN_PENDING_MAX, RoundLoop


class LockstepRounds(RoundLoop):
    """Trains one round at a time, and only if its delta can be sent at once."""

    def _order_rounds(self) -> None:
        """Queue nothing, because each round needs the other members' deltas."""

    @property
    def _waits_for_sums(self) -> bool:
        return not self._sender.starts_each_round

    @property
    def _min_members(self) -> int:
        return max(super()._min_members, MEMBERS_MIN if self._waits_for_sums else 1)

    @property
    def _run_is_complete(self) -> bool:
        assert self._privacy is not None, "only a privacy budget needs these rounds"
        model, mesh = self._model, self._model.mesh_now
        share = self._train.reserved_share if len(model.terms.members) == 1 else 0.0
        reserved = int(share * self._privacy.steps / mesh.local_steps) * mesh.local_steps
        # A member that has missed a secure sum has steps left when the others finish.
        is_left_over = model.terms.tokens > 0 and model.tally.lacks_senders()
        return is_left_over or self.facts.steps_left - reserved < mesh.local_steps

    @property
    def _may_train(self) -> bool:
        has_room = self._model.index.pending_of(self._me) < OWN_PENDING_MAX
        is_certain = self._publisher.certain.is_set()
        return has_room and is_certain and self._sender.can_send(self._model.terms)

    def _rate_and_steps(self, mesh: MeshParameters) -> tuple[float, int]:
        # Averaging divides the members' noise by the root of their number, and secure aggregation
        # has a fixed outer learning rate. The learning rate is defined without either.
        terms = self._model.terms
        gain = terms.alpha if self._waits_for_sums else 1.0
        return mesh.learning_rate * math.sqrt(len(terms.members)) / gain, mesh.local_steps

    async def _wait_for_turn(self) -> None:
        while not (self._run_is_complete or self._why_withheld()):
            wait_s = await self._wait_for_members_s()
            if self._may_train and not wait_s:
                await self._start_from_anchor()
                return self._order_round()
            await self._publisher.wait_for_change(wait_s or math.inf)

    async def _wait_for_members_s(self) -> float:
        others = self._shards().keys() - {self._me}
        if self._waits_for_sums:
            # A secure sum waits for the members that are online.
            return self._slow.lockstep_s(others, self._loop.time(), only_offline=True)
        newest = await self._model.newest_sequences()
        # Not `facts.sequence`, which also counts refused deltas that no other member has seen.
        behind = {each for each in others if newest.get(each, 0) < newest.get(self._me, 0)}
        return self._slow.lockstep_s(behind, self._loop.time())
