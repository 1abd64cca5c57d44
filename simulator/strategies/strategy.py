"""The interface of learning strategies: how a node turns its local steps into messages, and other
nodes' messages into the start of its next steps.

    start -> H local steps -> send -> message ... messages -> receive -> start

Every function is pure: it maps the node's state and its arguments to a new state, and never
changes tensors in place. So a state can be kept while a slow node computes, or be shared by a
thousand simulated peers. Delivering messages, late or not at all, is up to the driver.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import Any, Protocol, TypeVar

import torch

from shoal.compression.codec import SparseDelta, decode
from shoal.compression.layout import Layout
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES
from shoal.simulator.strategies.mixing import Row


class Reach(Enum):
    """Who must receive a message; in the first two cases that includes its sender.

    EVERYBODY: relayed and repaired until every member has it; late ones still count. AGREED: every
    member takes in the same set of messages in a round, whatever it is. NEIGHBOURS: those linked
    to the sender; lost messages are not repeated. PARTNER: the sender's partner in this round.
    """

    EVERYBODY = "everybody"
    AGREED = "agreed"
    NEIGHBOURS = "neighbours"
    PARTNER = "partner"


@dataclass(frozen=True, slots=True, eq=False)
class Work:
    """One node's finished local steps, with the weights before and after them, float32 [P]."""

    began: torch.Tensor
    trained: torch.Tensor
    steps: int
    tokens: int

    @property
    def delta(self) -> torch.Tensor:
        """The pseudo-gradient, `began - trained`."""
        return self.began - self.trained


class Message(Protocol):
    """What members send each other. `number` counts a sender's messages from 1."""

    @property
    def sender(self) -> bytes:
        """The member that sent it."""
        ...

    @property
    def number(self) -> int:
        """Its number among the sender's messages."""
        ...

    @property
    def size_bytes(self) -> int:
        """Its size on the wire, including header and signature."""
        ...


S = TypeVar("S")
M = TypeVar("M", bound=Message)


class Strategy(Protocol[S, M]):
    """One node's side of a strategy; the parameters of the rule are the object's fields."""

    @property
    def reach(self) -> Reach:
        """Who must receive its messages."""
        ...

    def begin(self, me: bytes, weights: torch.Tensor) -> S:
        """The state of member `me` that starts from agreed weights, float32 [P]."""
        ...

    def join(self, me: bytes, donor: S, number: int) -> S:
        """The state of a new member that received the state of `donor`.

        `number` is that of its own last message, if it has been a member before.
        """
        ...

    def start(self, state: S) -> torch.Tensor:
        """Where the next local steps start: float32 [P]."""
        ...

    def model(self, state: S) -> torch.Tensor:
        """The model that this node would publish: float32 [P]."""
        ...

    def send(self, state: S, work: Work) -> tuple[S, M | None]:
        """Turn finished local steps into a message; None if they are not finite."""
        ...

    def receive(self, state: S, messages: Sequence[M], row: Row) -> S:
        """Apply messages, in any order. `row`: this round's mixing weights of the neighbours; the
        weight of a missing message goes to the node itself. Called once per round, even without
        messages."""
        ...


AnyStrategy = Strategy[Any, Any]


@dataclass(frozen=True, eq=False)
class Dense:
    """A message of whole vectors, rounded to bfloat16: two bytes per parameter and vector."""

    sender: bytes
    number: int
    parts: tuple[torch.Tensor, ...]

    @property
    def size_bytes(self) -> int:
        """Values, header and signature."""
        return BLOB_OVERHEAD_BYTES + sum(p.numel() * p.element_size() for p in self.parts)

    def part(self, index: int = 0) -> torch.Tensor:
        """One of its vectors as receivers decode it: float32 [P]."""
        return self.parts[index].float()


def dense(sender: bytes, number: int, *vectors: torch.Tensor) -> Dense | None:
    """A message of these vectors, float32 [P] each; None if one is not finite."""
    if not all(bool(torch.isfinite(vector).all()) for vector in vectors):
        return None
    return Dense(sender, number, tuple(vector.to(torch.bfloat16) for vector in vectors))


@dataclass(frozen=True, eq=False)
class Framed:
    """A message that is a frame of the codec, decoded once for all receivers in the process."""

    sender: bytes
    number: int
    frame: bytes
    layout: Layout

    @property
    def size_bytes(self) -> int:
        """Frame, header and signature."""
        return BLOB_OVERHEAD_BYTES + len(self.frame)

    @cached_property
    def delta(self) -> SparseDelta:
        """The decoded frame; raises FrameError."""
        return decode(self.frame, self.layout)
