"""What simulated members agree on at the end of each epoch, and a check that they really agree.

delta-log            the anchor: each member pulls the deltas that it lacks, then all roots are
                     compared, also with replicas that received the deltas in other orders
neighbours, pairs    the median of the members' snapshots, from which all members continue
others               nothing
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch

from shoal.gossip.anchor import Anchor
from shoal.gossip.errors import GossipError
from shoal.gossip.schema import ModelSchema
from shoal.simulator.delivery import Post, States
from shoal.simulator.plan import Members
from shoal.simulator.strategies.agreed_model import (
    choose,
    committee,
    median_model,
    take_snapshot,
)
from shoal.simulator.strategies.delta_log import DeltaLog, LogDelta, LogState
from shoal.simulator.strategies.strategy import Reach

REPLICAS = 3
Models = dict[bytes, torch.Tensor]


@runtime_checkable
class Adopting(Protocol):
    """A strategy whose members have no common model until they agree on one."""

    def model(self, state: Any) -> torch.Tensor:
        """As in Strategy."""
        ...

    def adopt(self, state: Any, weights: torch.Tensor) -> Any:
        """The state of a member that continues from the agreed weights, float32 [P]."""
        ...


class AnchorsDiffer(AssertionError):
    """Members differ in what must be equal for all of them: always a bug in Shoal."""


class Cuts:
    """The base class, also used for strategies without agreement.

    `checked` counts the cuts at which all roots were equal; `committed` is the last agreed model.
    """

    def __init__(self) -> None:
        self.checked = 0
        self.committed: Anchor | None = None

    def receive(self, outgoing: Iterable[Any]) -> None:
        """Record the messages of a round."""

    def close(self, states: States) -> None:
        """End an epoch, while its members are still present."""

    def open(self, states: States, members: Members) -> None:
        """Begin the next epoch, with these members."""

    def _compare(self, roots: set[bytes], committed: Anchor) -> None:
        if len(roots) != 1:
            raise AnchorsDiffer(
                f"the simulated members computed {len(roots)} different models for one checkpoint"
            )
        self.committed = committed
        self.checked += 1


class LogCuts(Cuts):
    """Cuts of delta-log: the deltas of an epoch, and the anchor that they give."""

    def __init__(
        self,
        strategy: DeltaLog,
        genesis: torch.Tensor,
        post: Post,
        rng: np.random.Generator,
    ) -> None:
        super().__init__()
        self._strategy = strategy
        self._post = post
        self._rng = rng
        self._cut: list[LogDelta] = []
        # Members that only receive, and share no cached results with the others.
        replicas = [replace(strategy) for _ in range(REPLICAS)]
        self._replicas = [(each, each.begin(bytes(32), genesis)) for each in replicas]

    def receive(self, outgoing: Iterable[Any]) -> None:
        self._cut.extend(outgoing)

    def close(self, states: States) -> None:
        """Let each member pull the deltas that it lacks, then compare all roots."""
        if self._strategy.reach is Reach.EVERYBODY:
            self._post.catch_up(states)
        replayed = self._replay()
        lives = {id(state.live): state.live for state in states.values()}
        roots = {live.anchor.root() for live in (*lives.values(), *replayed)}
        self._compare(roots, next(iter(lives.values())).anchor)

    def open(self, states: States, members: Members) -> None:
        """Begin the next epoch with the members that are present; they share one anchor."""
        first: LogState = next(iter(states.values()))
        epoch = self._strategy.terms_after(first, self._cut, members)
        for me, state in states.items():
            states[me] = self._strategy.turn(replace(state, live=first.live), epoch)
        self._replicas = [
            (strategy, strategy.turn(state, epoch)) for strategy, state in self._replicas
        ]
        self._cut = []

    def _replay(self) -> list[Any]:
        """Replay the cut at each replica, each time in a different order and different batches."""
        if self._strategy.reach is not Reach.EVERYBODY:
            return []
        for place, (strategy, state) in enumerate(self._replicas):
            order = self._rng.permutation(len(self._cut))
            for portion in np.array_split(order, place + 2):
                state = strategy.receive(state, [self._cut[index] for index in portion])
            self._replicas[place] = (strategy, state)
        return [state.live for _, state in self._replicas]


class SnapshotCuts(Cuts):
    """Cuts for strategies in which each member has its own model.

    `attacks` maps the models of all members to those that the attackers claim to have.
    """

    def __init__(
        self,
        strategy: Adopting,
        genesis: Anchor,
        post: Post,
        rng: np.random.Generator,
        attacks: Callable[[Models], Models],
    ) -> None:
        super().__init__()
        self._strategy = strategy
        self._schema: ModelSchema = genesis.schema
        self._post = post
        self._rng = rng
        self._attacks = attacks
        self._seed = genesis.root()
        self._agreed: torch.Tensor | None = None

    def close(self, states: States) -> None:
        """Take snapshots and compute their median, from which all members continue."""
        self._agreed = None
        models = {me: self._strategy.model(state) for me, state in states.items()}
        models |= self._attacks(models)
        taken = (take_snapshot(me, self._schema, model) for me, model in models.items())
        snapshots = [snapshot for snapshot in taken if snapshot is not None]
        try:
            chosen = choose(snapshots, list(states), self._seed, self._schema)
        except GossipError:
            return
        committee_size = len(committee(list(states), self._seed))
        self._post.bring(chosen, committee_size - 1)
        # Members outside the committee fetch the agreed model, which is as large as a snapshot.
        self._post.bring(chosen[:1], len(states) - committee_size)
        orders = [self._rng.permutation(len(snapshots)) for _ in range(REPLICAS)]
        found = [self._median([snapshots[at] for at in order], states) for order in orders]
        self._compare({each.root() for each in found}, found[0])
        self._seed = found[0].root()
        self._agreed = found[0].to_weights()
        self._adopt(states)

    def open(self, states: States, members: Members) -> None:
        """Let members that came back start from the agreed model too."""
        self._adopt(states)

    def _median(self, snapshots: list[Any], members: Mapping[bytes, Any]) -> Anchor:
        return median_model(choose(snapshots, list(members), self._seed, self._schema))

    def _adopt(self, states: States) -> None:
        if self._agreed is None:
            return
        for me in states:
            states[me] = self._strategy.adopt(states[me], self._agreed)
        held = [self._strategy.model(state) for state in states.values()]
        if len({Anchor.from_weights(self._schema, model).root() for model in held}) != 1:
            raise AnchorsDiffer(
                "the simulated members have different models after adopting a checkpoint"
            )
