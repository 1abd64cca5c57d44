"""gasloc: gossip averaging with iterate momentum. Dense messages, the best loss on a LAN.

    y_i     = theta_i + eta (x_i - theta_i)                       x_i: after H local steps
    theta_i <- y_i + sum_j W_ij (y_j - y_i) + mu (y_i - y_i_prev)

The momentum carries over what the neighbourhood learned in earlier rounds, and makes the speed of
mixing depend on the square root of the spectral gap. mu = .8 needs a static, well connected graph.
Random pairs need at most .5, and directed graphs with one peer per round diverged with .7. The
step after a change of the graph has no momentum.

Source: GASLoC (arXiv:2606.11081).
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from shoal.simulator.strategies.dpsgd import pull_of
from shoal.simulator.strategies.mixing import Row
from shoal.simulator.strategies.robust import Pull, plain_pull
from shoal.simulator.strategies.strategy import Dense, Reach, Work, dense


@dataclass(frozen=True, slots=True, eq=False)
class GaslocState:
    """One node's state: `y` and `previous` are this and the last round's y, all float32 [P]."""

    me: bytes
    theta: torch.Tensor
    y: torch.Tensor | None = None
    previous: torch.Tensor | None = None
    sent: Dense | None = None
    linked: frozenset[bytes] = frozenset()
    number: int = 0


@dataclass(frozen=True)
class Gasloc:
    """eta: outer learning rate; mu: momentum; pull: how neighbours' models are combined."""

    eta: float = 1.0
    mu: float = 0.8
    pull: Pull = plain_pull
    reach = Reach.NEIGHBOURS

    def begin(self, me: bytes, weights: torch.Tensor) -> GaslocState:
        """Start from agreed weights."""
        return GaslocState(me, weights)

    def join(self, me: bytes, donor: GaslocState, number: int) -> GaslocState:
        """A new member starts from the donor's theta, with zero momentum."""
        return GaslocState(me, donor.theta, number=number)

    def adopt(self, state: GaslocState, weights: torch.Tensor) -> GaslocState:
        """All members continue from agreed weights, float32 [P]. The previous y is shifted along,
        which keeps the momentum: resetting it gave worse results (docs/adr/0026)."""
        y = None if state.y is None else state.y + (weights - state.theta)
        return replace(state, theta=weights, y=y)

    def start(self, state: GaslocState) -> torch.Tensor:
        """Return theta."""
        return state.theta

    def model(self, state: GaslocState) -> torch.Tensor:
        """Return theta."""
        return state.theta

    def send(self, state: GaslocState, work: Work) -> tuple[GaslocState, Dense | None]:
        """Send y."""
        y = state.theta - self.eta * work.delta
        sent = dense(state.me, state.number + 1, y)
        if sent is None:
            return replace(state, y=None, previous=None, sent=None), None
        return replace(state, y=y, previous=state.y, sent=sent, number=sent.number), sent

    def receive(self, state: GaslocState, messages: Sequence[Dense], row: Row) -> GaslocState:
        """Mix, and add momentum in the direction of the last step."""
        if state.y is None or state.sent is None:
            return state
        theta = state.y + pull_of(state.sent, messages, row, self.pull)
        linked = frozenset(row)
        if state.previous is not None and linked == state.linked:
            theta = theta + self.mu * (state.y - state.previous)
        return replace(state, theta=theta, linked=linked)
