"""dpsgd: neighbours average their models. The baseline that everything else must beat.

    y_i = x_i after H local steps
    x_i <- y_i + sum_j W_ij (y_j - y_i)

W has the reversible Metropolis-Hastings weights of mixing.py, so sum_i p_i x_i moves by local
steps alone. A missing message gives its weight back to the node; if only one side misses it, the
weighted mean drifts a little, which is the price of not waiting.

Source: D-PSGD (Lian et al., 2017), with local steps.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from shoal.simulator.strategies.mixing import Row
from shoal.simulator.strategies.robust import Pull, plain_pull
from shoal.simulator.strategies.strategy import Dense, Reach, Work, dense


@dataclass(frozen=True, slots=True, eq=False)
class MixingState:
    """One node's model (float32 [P]) and the last message that it sent."""

    me: bytes
    model: torch.Tensor
    sent: Dense | None = None
    number: int = 0


def pull_of(own: Dense, messages: Sequence[Dense], row: Row, pull: Pull) -> torch.Tensor:
    """sum_j W_ij (y_j - y_i) over the senders, or a robust version of it: float32 [P].

    Both ends use the rounded models, so that one gains exactly what the other loses.
    """
    received = [message for message in messages if message.sender in row]
    if not received:
        return torch.zeros_like(own.part())
    differences = torch.stack([message.part() for message in received]) - own.part()
    weights = torch.tensor([row[message.sender] for message in received], dtype=torch.float64)
    return pull(differences, weights)


@dataclass(frozen=True)
class Dpsgd:
    """`pull`: how neighbours' models are combined, see robust.py."""

    pull: Pull = plain_pull
    reach = Reach.NEIGHBOURS

    def begin(self, me: bytes, weights: torch.Tensor) -> MixingState:
        """Start from agreed weights."""
        return MixingState(me, weights)

    def join(self, me: bytes, donor: MixingState, number: int) -> MixingState:
        """A new member starts from the donor's model."""
        return MixingState(me, donor.model, number=number)

    def adopt(self, state: MixingState, weights: torch.Tensor) -> MixingState:
        """All members continue from agreed weights, float32 [P]."""
        return replace(state, model=weights)

    def start(self, state: MixingState) -> torch.Tensor:
        """The node's own model."""
        return state.model

    def model(self, state: MixingState) -> torch.Tensor:
        """The node's own model."""
        return state.model

    def send(self, state: MixingState, work: Work) -> tuple[MixingState, Dense | None]:
        """Send the model after the local steps."""
        sent = dense(state.me, state.number + 1, work.trained)
        if sent is None:
            return replace(state, sent=None), None
        return replace(state, model=work.trained, sent=sent, number=sent.number), sent

    def receive(self, state: MixingState, messages: Sequence[Dense], row: Row) -> MixingState:
        """Take one step towards the neighbours' models."""
        if state.sent is None:
            return state
        return replace(state, model=state.model + pull_of(state.sent, messages, row, self.pull))
