"""choco: neighbours exchange compressed changes of public copies. For large meshes without a
relay.

    d_i = a_i - x_i ;  m_i <- mu m_i + d_i ;  y_i = a_i - eta (d_i + mu m_i)     local Nesterov
    q_i = C(y_i - xhat_i)        sent to all neighbours
    xhat_i <- xhat_i + q_i       at i and at every neighbour, in integers: equal or broken
    a_i = y_i + gamma sum_j W_ij (xhat_j - xhat_i)

What has not been sent stays in y - xhat, so error feedback is built in. A gamma too large for the
density does not just converge more slowly: the run diverges.

A copy is useful only while both ends have the same one, so messages are numbered and carry the
hash of the copy that results from them. A node requests missing messages (`wanted`, `answer`) and
gets them from the sender's last KEPT_MESSAGES, or else the whole copy. Each message lists the
copies that its sender lacks, so that until then neither end mixes over that edge.

Source: CHOCO-SGD (Koloskova et al., 2019), applied to the iterates after a local Nesterov step.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch

from shoal.compression.codec import encode
from shoal.compression.layout import CHUNK
from shoal.compression.select import NonFiniteError, select
from shoal.gossip.anchor import Anchor, increments
from shoal.gossip.delta import BLOB_OVERHEAD_BYTES
from shoal.gossip.errors import DeltaError
from shoal.gossip.schema import ModelSchema
from shoal.simulator.strategies.mixing import Row
from shoal.simulator.strategies.robust import Pull, plain_pull
from shoal.simulator.strategies.strategy import Framed, Reach, Work

# Messages that a sender keeps to fill gaps; for longer ones it sends the whole copy.
KEPT_MESSAGES = 64
CHECK_BYTES = 8


def stable_gamma(kept_per_chunk: int) -> float:
    """min(.8, density^.4), a rule of thumb that stays below the values at which runs diverged.

    In simulations of 16 peers with four neighbours each, gamma = .6 diverged at a density of 1/16,
    for which this gives .33.
    """
    return float(min(0.8, (kept_per_chunk / CHUNK) ** 0.4))


@dataclass(frozen=True, eq=False)
class Change(Framed):
    """The message q of one round.

    `check` is the hash of the resulting copy; `lacking` lists neighbours whose copies it lacks.
    """

    check: bytes
    lacking: frozenset[bytes]

    @property
    def size_bytes(self) -> int:
        """Frame, header, signature, check and two bytes for each entry of `lacking`."""
        return super().size_bytes + CHECK_BYTES + 2 * len(self.lacking)


@dataclass(frozen=True, slots=True, eq=False)
class Whole:
    """A public copy itself, after message `number`."""

    sender: bytes
    number: int
    copy: Anchor

    @property
    def size_bytes(self) -> int:
        """Four bytes a parameter, header and signature."""
        return BLOB_OVERHEAD_BYTES + 4 * self.copy.values.numel()


@dataclass(frozen=True, slots=True, eq=False)
class Copy:
    """A neighbour's public copy after its message `number`, or None if it is broken."""

    number: int
    anchor: Anchor | None
    lacking: frozenset[bytes] = frozenset()


@dataclass(frozen=True, slots=True, eq=False)
class ChocoState:
    """One node's state. `a`, `y` and `momentum` are float32 [P].

    `public` is this node's public copy and `copies` are its neighbours'. `behind` has, for each
    outdated copy, the message number it should have reached. `sent` has the last messages sent.
    """

    me: bytes
    genesis: Anchor
    a: torch.Tensor
    y: torch.Tensor
    momentum: torch.Tensor
    public: Anchor
    copies: Mapping[bytes, Copy]
    behind: Mapping[bytes, int]
    sent: tuple[Change, ...] = ()
    number: int = 0

    @property
    def wanted(self) -> Mapping[bytes, int | None]:
        """Which neighbours to ask for messages after which number; None for the whole copy."""
        copies = {other: self.copies.get(other, Copy(0, self.genesis)) for other in self.behind}
        return {o: None if copy.anchor is None else copy.number for o, copy in copies.items()}


@dataclass(frozen=True)
class Choco:
    """CHOCO-SGD. `kept_per_chunk` is out of 4096; `gamma` defaults to `stable_gamma`."""

    schema: ModelSchema
    kept_per_chunk: int = 512
    gamma: float | None = None
    mu: float = 0.9
    eta: float = 0.7
    pull: Pull = plain_pull
    reach = Reach.NEIGHBOURS

    def begin(self, me: bytes, weights: torch.Tensor) -> ChocoState:
        """Start from agreed weights, which are every member's first public copy."""
        genesis = Anchor.from_weights(self.schema, weights)
        return ChocoState(me, genesis, weights, weights, torch.zeros_like(weights), genesis, {}, {})

    def join(self, me: bytes, donor: ChocoState, number: int) -> ChocoState:
        """A new member starts from the donor's model. No neighbour has a copy of that yet, so
        skip a message number, which makes them all request the full copy."""
        public = Anchor.from_weights(self.schema, donor.a)
        momentum = torch.zeros_like(donor.a)
        return ChocoState(
            me, donor.genesis, donor.a, donor.a, momentum, public, {}, {}, number=number + 1
        )

    def adopt(self, state: ChocoState, weights: torch.Tensor) -> ChocoState:
        """All members continue from agreed weights, float32 [P], as their public copies, and
        message numbers restart. So does the momentum, as keeping it gave worse results
        (docs/adr/0026)."""
        return self.begin(state.me, weights)

    def start(self, state: ChocoState) -> torch.Tensor:
        """Return the iterate a."""
        return state.a

    def model(self, state: ChocoState) -> torch.Tensor:
        """Return the iterate a."""
        return state.a

    def send(self, state: ChocoState, work: Work) -> tuple[ChocoState, Change | None]:
        """Take the local Nesterov step, and send the largest changes to the public copy."""
        momentum = self.mu * state.momentum + work.delta
        y = state.a - self.eta * (work.delta + self.mu * momentum)
        # Applying a delta subtracts it from the anchor, so the change has the opposite sign.
        expired = state.public.to_weights() - y
        try:
            change = select(expired, self.schema.layout, self.kept_per_chunk)
            public = self._plus(state.public, Framed(state.me, 0, encode(change), change.layout))
        except (NonFiniteError, DeltaError):
            return replace(state, y=state.a, momentum=torch.zeros_like(momentum)), None
        sent = Change(
            state.me,
            state.number + 1,
            encode(change),
            change.layout,
            check=public.root()[:CHECK_BYTES],
            lacking=frozenset(state.behind),
        )
        kept = (*state.sent, sent)[-KEPT_MESSAGES:]
        outgoing = replace(
            state, y=y, momentum=momentum, public=public, sent=kept, number=sent.number
        )
        return outgoing, sent

    def answer(self, state: ChocoState, after: int | None) -> Sequence[Change | Whole]:
        """The messages that update a neighbour's copy of this node: see `ChocoState.wanted`."""
        if after is not None:
            missing = [message for message in state.sent if message.number > after]
            if len(missing) == state.number - after:
                return missing
        return [Whole(state.me, state.number, state.public)]

    def repair(self, state: ChocoState, messages: Sequence[Change | Whole]) -> ChocoState:
        """Apply answers to the copies; the next `receive` mixes them."""
        for message in sorted(messages, key=lambda message: message.number):
            state = self._receive(state, message)
        return state

    def receive(self, state: ChocoState, messages: Sequence[Change], row: Row) -> ChocoState:
        """Update the copies, then take one step towards those that both ends have."""
        senders = {message.sender for message in messages}
        for message in sorted(messages, key=lambda message: message.number):
            state = self._receive(state, message)
        usable = {
            other: copy.anchor
            for other, copy in sorted(state.copies.items())
            if other in row
            and other in senders
            and other not in state.behind
            and copy.anchor is not None
            and state.me not in copy.lacking
        }
        if not usable:
            return replace(state, a=state.y)
        own = state.public.to_weights()
        differences = torch.stack([anchor.to_weights() for anchor in usable.values()]) - own
        weights = torch.tensor([row[other] for other in usable], dtype=torch.float64)
        gamma = stable_gamma(self.kept_per_chunk) if self.gamma is None else self.gamma
        return replace(state, a=state.y + gamma * self.pull(differences, weights))

    def _receive(self, state: ChocoState, message: Change | Whole) -> ChocoState:
        sender = message.sender
        copy = state.copies.get(sender, Copy(0, state.genesis))
        if isinstance(message, Whole):
            if message.number < copy.number:
                return state
            known = Copy(message.number, message.copy)
        elif message.number <= copy.number and copy.anchor is not None:
            return state
        elif message.number != copy.number + 1 or copy.anchor is None:
            furthest = max(message.number, state.behind.get(sender, 0))
            return replace(state, behind={**state.behind, sender: furthest})
        else:
            known = self._follow(copy.anchor, message)
        behind = dict(state.behind)
        if known.anchor is None:
            behind[sender] = max(known.number, behind.get(sender, 0))
        elif known.number >= behind.get(sender, 0):
            behind.pop(sender, None)
        return replace(state, copies={**state.copies, sender: known}, behind=behind)

    def _follow(self, copy: Anchor, message: Change) -> Copy:
        try:
            anchor: Anchor | None = self._plus(copy, message)
        except DeltaError:
            anchor = None
        if anchor is not None and anchor.root()[:CHECK_BYTES] != message.check:
            anchor = None
        return Copy(message.number, anchor, message.lacking)

    def _plus(self, copy: Anchor, message: Framed) -> Anchor:
        after = copy.copy()
        scales = np.ones(len(self.schema.tensors))
        table = increments(message.delta, weight=1.0, alpha=1.0, scales=scales, schema=self.schema)
        after.apply(message.delta, table)
        return after
