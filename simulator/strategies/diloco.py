"""diloco: all members average their deltas and take one Nesterov step. The baseline to match.

    Delta  = sum_i p_i d_i / sum_i p_i         over the senders of this round's messages
    m      <- mu m + Delta
    theta  <- theta - eta (Delta + mu m)

Nesterov's step is not linear in the messages, so members must agree on the set of each round. The
sums are float32, in the order of ids: members on the same kind of machine stay equal, others
nearly so.

Source: DiLoCo (Douillard et al., 2023), with its outer learning rate of .7 and momentum of .9.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import torch

from shoal.simulator.strategies.mixing import Row
from shoal.simulator.strategies.shared import Shared
from shoal.simulator.strategies.strategy import Dense, Reach, Work, dense


@dataclass(frozen=True, slots=True, eq=False)
class Outer:
    """The state common to all members: model and momentum, float32 [P] each."""

    theta: torch.Tensor
    momentum: torch.Tensor


@dataclass(frozen=True, slots=True, eq=False)
class DilocoState:
    """A member's reference to the common state."""

    me: bytes
    outer: Outer
    number: int = 0


@dataclass(frozen=True)
class Diloco:
    """DiLoCo. `shares` has the members' weights p_i, in any scale; the default is 1."""

    eta: float = 0.7
    mu: float = 0.9
    shares: Mapping[bytes, float] = field(default_factory=dict)
    reach = Reach.AGREED
    _shared: Shared[Outer] = field(default_factory=Shared, init=False, repr=False)

    def begin(self, me: bytes, weights: torch.Tensor) -> DilocoState:
        """Start from agreed weights, with zero momentum."""
        # One object per vector, so that members with the same start share all later states.
        outer = self._shared.of(
            weights, frozenset(), lambda: Outer(weights, torch.zeros_like(weights))
        )
        return DilocoState(me, outer)

    def join(self, me: bytes, donor: DilocoState, number: int) -> DilocoState:
        """A new member copies the common state."""
        return DilocoState(me, donor.outer, number)

    def start(self, state: DilocoState) -> torch.Tensor:
        """Return theta."""
        return state.outer.theta

    def model(self, state: DilocoState) -> torch.Tensor:
        """Return theta."""
        return state.outer.theta

    def send(self, state: DilocoState, work: Work) -> tuple[DilocoState, Dense | None]:
        """Send the delta."""
        sent = dense(state.me, state.number + 1, work.delta)
        return (state, None) if sent is None else (replace(state, number=sent.number), sent)

    def receive(self, state: DilocoState, messages: Sequence[Dense], row: Row) -> DilocoState:
        """Take the outer step over the agreed set, unless it is empty."""
        if not messages:
            return state
        names = frozenset((message.sender, message.number) for message in messages)
        return replace(
            state, outer=self._shared.of(state.outer, names, lambda: self._step(state, messages))
        )

    def _step(self, state: DilocoState, messages: Sequence[Dense]) -> Outer:
        ordered = sorted(messages, key=lambda message: message.sender)
        shares = [self.shares.get(message.sender, 1.0) for message in ordered]
        mean = torch.zeros_like(state.outer.theta)
        for message, share in zip(ordered, shares, strict=True):
            mean.add_(message.part(), alpha=share / sum(shares))
        momentum = self.mu * state.outer.momentum + mean
        return Outer(state.outer.theta - self.eta * (mean + self.mu * momentum), momentum)
