"""Exact rounds: all members apply a strategy of aggregation/strategies/ to the same updates.

Members must agree on the set of each round, so no message may be lost.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import torch

from shoal.aggregation.strategies.strategy import Strategy, Values
from shoal.simulator.strategies.mixing import Row
from shoal.simulator.strategies.shared import Shared
from shoal.simulator.strategies.strategy import Dense, Reach, Work, dense


@dataclass(frozen=True, slots=True, eq=False)
class Outer:
    """The state common to all members: the model and the strategy's state, float32 [P] each."""

    theta: torch.Tensor
    state: Mapping[str, Values]
    rounds: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class ExactState:
    """A member's reference to the common state."""

    me: bytes
    outer: Outer
    number: int = 0


@dataclass(frozen=True)
class Exact:
    """`shares` has the members' weights p_i, in any scale; the default is 1."""

    strategy: Strategy
    shares: Mapping[bytes, float] = field(default_factory=dict)
    reach = Reach.AGREED
    _shared: Shared[Outer] = field(default_factory=Shared, init=False, repr=False)

    def begin(self, me: bytes, weights: torch.Tensor) -> ExactState:
        """Start from agreed weights, with a state of zeros."""

        def first() -> Outer:
            zeros = np.zeros(len(weights), np.float32)
            return Outer(weights, dict.fromkeys(self.strategy.state, zeros))

        # One object per vector, so that members with the same start share all later states.
        return ExactState(me, self._shared.of(weights, frozenset(), first))

    def join(self, me: bytes, donor: ExactState, number: int) -> ExactState:
        """A new member copies the common state."""
        return ExactState(me, donor.outer, number)

    def start(self, state: ExactState) -> torch.Tensor:
        """Return theta."""
        return state.outer.theta

    def model(self, state: ExactState) -> torch.Tensor:
        """Return theta."""
        return state.outer.theta

    def send(self, state: ExactState, work: Work) -> tuple[ExactState, Dense | None]:
        """Send the delta."""
        sent = dense(state.me, state.number + 1, work.delta)
        return (state, None) if sent is None else (replace(state, number=sent.number), sent)

    def receive(self, state: ExactState, messages: Sequence[Dense], row: Row) -> ExactState:
        """Take the outer step over the agreed set, unless it is empty."""
        if not messages:
            return state
        names = frozenset((message.sender, message.number) for message in messages)
        outer = self._shared.of(state.outer, names, lambda: self._step(state.outer, messages))
        return replace(state, outer=outer)

    def _step(self, outer: Outer, messages: Sequence[Dense]) -> Outer:
        ordered = sorted(messages, key=lambda message: message.sender)
        shares = np.array([self.shares.get(message.sender, 1.0) for message in ordered])
        updates = -np.stack([message.part().numpy() for message in ordered])
        state = {name: each.copy() for name, each in outer.state.items()}
        with np.errstate(all="ignore"):
            update = self.strategy.aggregate(updates, shares / shares.sum())
            change = self.strategy.step(update, state, outer.rounds + 1)
        return Outer((outer.theta + torch.from_numpy(change)).float(), state, outer.rounds + 1)
