"""delta-log: every peer adds the same set of sparse deltas to an integer anchor. The default.

    e    <- beta e + d                                     d: began - trained, of H local steps
    q    = C(e) ;  e <- e - s q                            s: the clip that receivers apply
    A    <- A - round(alpha w_i s q 2^f)                   for every q, in any order
    x    = A 2^-f - share e                                where the next steps start

This is the rule that nodes run (aggregation/rules/), for many members in one process.

With `closed` a round's set is agreed on first, and closed_rounds.py weighs it.

Source: SparseLoCo (Sarfi et al., 2025, arXiv:2508.15706). Its outer step is linear in the deltas,
so members that add the same set agree, whatever the order.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary

import numpy as np
import torch
from numpy.typing import NDArray

from shoal.aggregation.rules.clear import ClearRule, weigh
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.rules.rule import Roster
from shoal.aggregation.rules.senders import sparsify
from shoal.compression.codec import encode
from shoal.compression.residual import Residual
from shoal.compression.select import NonFiniteError
from shoal.gossip.anchor import Anchor, increments
from shoal.gossip.delta import Delta, DeltaHeader
from shoal.gossip.errors import DeltaError
from shoal.gossip.schema import ModelSchema
from shoal.gossip.terms import DeltaTerms, clip_scales
from shoal.simulator.strategies.closed_rounds import Heading, Voice, close_round
from shoal.simulator.strategies.mixing import Row
from shoal.simulator.strategies.shared import Shared
from shoal.simulator.strategies.strategy import Framed, Reach, Work

# Heights whose aggregation parameters are kept, which bounds how late a delta may arrive.
HEIGHTS_KEPT = 4


@dataclass(frozen=True, eq=False)
class LogDelta(Framed):
    """A delta without its signature, which still counts towards its size."""

    header: DeltaHeader

    @property
    def unsigned(self) -> Delta:
        """The delta in the form that the aggregation rule takes."""
        return Delta(self.header, b"", self.frame)


@dataclass(frozen=True, slots=True, eq=False)
class Live:
    """The state that follows from the set of deltas: the anchor, and in closed rounds also the
    heading and the clip factors of the last round's deltas."""

    anchor: Anchor
    heading: Heading | None = None
    closed: Mapping[bytes, tuple[LogDelta, NDArray[np.float64]]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, eq=False)
class LogState:
    """One node's state.

    `recent_terms` is ordered newest last, `residual` is e (float32 [P]), and `number` is that of
    the node's last delta.
    """

    me: bytes
    live: Live
    recent_terms: tuple[DeltaTerms, ...]
    residual: torch.Tensor
    number: int = 0

    @property
    def newest(self) -> DeltaTerms:
        """The aggregation parameters for new deltas."""
        return self.recent_terms[-1]

    @property
    def height(self) -> int:
        """The height of the newest aggregation parameters."""
        return self.newest.height

    def terms(self, height: int) -> DeltaTerms:
        """Return a height's aggregation parameters; raises DeltaError if too old or unknown."""
        for terms in self.recent_terms:
            if terms.height == height:
                return terms
        raise DeltaError("unknown-height", f"height {height}")


@dataclass(frozen=True)
class DeltaLog:
    """The delta-log strategy. `genesis` has the first aggregation parameters."""

    schema: ModelSchema
    genesis: DeltaTerms
    mesh_id: bytes = bytes(32)
    mesh: MeshParameters = field(default_factory=MeshParameters)
    closed: bool = False
    _shared: Shared[Live] = field(default_factory=Shared, init=False, repr=False)
    _tables: "WeakKeyDictionary[LogDelta, NDArray[np.int32]]" = field(
        default_factory=WeakKeyDictionary, init=False, repr=False
    )

    @property
    def reach(self) -> Reach:
        """All members, in any order; a closed round needs agreement on its set."""
        return Reach.AGREED if self.closed else Reach.EVERYBODY

    def begin(self, me: bytes, weights: torch.Tensor) -> LogState:
        """Start from the genesis."""
        live = self._shared.of(weights, frozenset(), lambda: self._first(weights))
        return LogState(me, live, (self.genesis,), torch.zeros_like(weights))

    def join(self, me: bytes, donor: LogState, number: int) -> LogState:
        """A new member copies any member's state, with an empty residual."""
        return replace(donor, me=me, residual=torch.zeros_like(donor.residual), number=number)

    def start(self, state: LogState) -> torch.Tensor:
        """The live anchor minus `start_share` of the residual."""
        start = torch.empty_like(state.residual)
        state.live.anchor.write_start(start, state.residual, self.mesh.start_share)
        return start

    def model(self, state: LogState) -> torch.Tensor:
        """The live anchor."""
        return state.live.anchor.to_weights()

    def send(self, state: LogState, work: Work) -> tuple[LogState, LogDelta | None]:
        """Add the delta to the residual, and send the largest values."""
        residual = Residual(state.residual.clone(), self.mesh.beta)
        residual.absorb(work.delta)
        try:
            kept = sparsify(residual, state.newest, self.schema.layout, work.steps)
            frame = encode(kept)
            header = DeltaHeader(
                mesh_id=self.mesh_id,
                sender=state.me,
                sequence=state.number + 1,
                height=state.newest.height,
                steps=work.steps,
                tokens=work.tokens,
                frame_bytes=len(frame),
                frame_sha256=hashlib.sha256(frame).digest(),
            )
            sent = LogDelta(state.me, header.sequence, frame, kept.layout, header)
            self._table(state, sent)
        except (NonFiniteError, DeltaError):
            # It cannot be encoded, or receivers would refuse it.
            return replace(state, residual=torch.zeros_like(state.residual)), None
        return replace(state, residual=residual.error, number=sent.number), sent

    def receive(self, state: LogState, messages: Sequence[LogDelta], row: Row = {}) -> LogState:  # noqa: B006
        """Add deltas to the anchor; in closed rounds the whole agreed set at once."""
        if not messages:
            return state
        names = frozenset(message.header.id for message in messages)
        add = self._close if self.closed else self._plus
        live = self._shared.of(state.live, names, lambda: add(state, messages))
        state = replace(state, live=live)
        return self._restore_clipped(state) if self.closed else state

    def turn(self, state: LogState, terms: DeltaTerms) -> LogState:
        """Apply the aggregation parameters of a newly committed cut."""
        return replace(state, recent_terms=(*state.recent_terms, terms)[-HEIGHTS_KEPT:])

    def terms_after(
        self, state: LogState, cut: Sequence[LogDelta], members: Sequence[tuple[bytes, int, int]]
    ) -> DeltaTerms:
        """Return the next height's aggregation parameters, keeping the requested density."""
        rule = ClearRule(self.schema, verify=lambda *signed: True)
        terms = rule.terms_after(state, [each.unsigned for each in cut], Roster(self.mesh, members))
        return replace(terms, kept_per_chunk=self.genesis.kept_per_chunk)

    def _first(self, weights: torch.Tensor) -> Live:
        heading = Heading(np.zeros(weights.numel())) if self.closed else None
        return Live(Anchor.from_weights(self.schema, weights), heading)

    def _table(self, state: LogState, message: LogDelta) -> NDArray[np.int32]:
        table = self._tables.get(message)
        if table is None:
            table = weigh(message.unsigned, state, self.schema, message.delta).increments
            self._tables[message] = table
        return table

    def _plus(self, state: LogState, messages: Sequence[LogDelta]) -> Live:
        anchor = state.live.anchor.copy()
        for message in messages:
            anchor.apply(message.delta, self._table(state, message))
        return Live(anchor)

    def _close(self, state: LogState, messages: Sequence[LogDelta]) -> Live:
        heading = state.live.heading
        assert heading is not None, "closed rounds have a heading from the start"
        ordered = sorted(messages, key=lambda message: message.header.key)
        voices = [
            Voice(m.sender, m.delta, state.terms(m.header.height), m.header.steps) for m in ordered
        ]
        worths, heading = close_round(voices, heading)
        anchor = state.live.anchor.copy()
        for voice, worth in zip(voices, worths, strict=True):
            table = increments(
                voice.delta, **worth._asdict(), alpha=voice.terms.alpha, schema=self.schema
            )
            anchor.apply(voice.delta, table)
        scales = [worth.scales for worth in worths]
        closed = {m.sender: (m, scale) for m, scale in zip(ordered, scales, strict=True)}
        return Live(anchor, heading, closed)

    def _restore_clipped(self, state: LogState) -> LogState:
        """Return to the residual what the round's clipping removed from this node's delta."""
        if state.me not in state.live.closed:
            return state
        sent, scales = state.live.closed[state.me]
        residual = Residual(state.residual.clone(), self.mesh.beta)
        before = clip_scales(state.terms(sent.header.height), sent.delta, sent.header.steps)
        residual.restore(sent.delta, before)
        residual.subtract(sent.delta, scales)
        return replace(state, residual=residual.error)
