"""These deltas give this model: what every rule for that answers.

A mesh has one rule from its genesis on: clear.py, where each delta counts by itself, or masked.py,
where only sums do. A rule has three parts:

    Rule      what a cut gives. The same for everybody: members, followers, audits, the simulator.
    Tally     what a member's pending deltas give meanwhile, and when they are enough for a cut.
    Sender    what a member says of its training, and what leaves its residual (senders.py).

What is invalid raises GossipError or FrameError.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from shoal.compression.codec import SparseDelta
from shoal.compression.layout import CHUNK
from shoal.gossip.anchor import Anchor
from shoal.gossip.delta import Delta, DeltaHeader, DeltaReference
from shoal.gossip.manifest import Manifest
from shoal.gossip.masking.step import Step
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.gossip.relay.settled import SettledState
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.weighting.delta_terms import DeltaTerms

Cut = Sequence[DeltaReference]
Deltas = Sequence[Delta]
# The deltas of the cuts that `Rule.looks_back_to` names, by height.
Earlier = Mapping[int, Deltas]


class Roster(NamedTuple):
    """What the ledger says for the next height.

    members: (id, shard tokens, share in thousandths) of each. weights: the certified ones, for an
    audit, which does not know the shards and shares of that time."""

    mesh: MeshParameters
    members: Sequence[tuple[bytes, int, int]]
    weights: tuple[tuple[bytes, float], ...] | None = None


@dataclass(frozen=True, slots=True)
class Outcome:
    """The next height. step: the masked sum that it opened; problems: why others stay closed."""

    anchor: Anchor
    # Kept, as it takes as long as everything else together.
    manifest: Manifest
    terms: DeltaTerms
    settled: SettledState
    out_of_range: bool
    step: Step | None = None
    problems: tuple[str, ...] = ()

    @classmethod
    def of(cls, base: DeltaIndex, anchor: Anchor, cut: Deltas, terms: DeltaTerms) -> "Outcome":
        """anchor: with the cut in it."""
        settled = base.settled.after((delta.header.key for delta in cut), terms)
        return cls(anchor, Manifest.of(anchor), terms, settled, anchor.out_of_range())

    @property
    def root(self) -> bytes:
        """The anchor's Merkle root."""
        return self.manifest.root


class Part(NamedTuple):
    """What one member gave to a cut: values, tokens, and how far it moved the weights (L2)."""

    kept: int
    tokens: int
    norm: float


class Expired(NamedTuple):
    """A member's own delta that no cut took, and the factors that it was clipped by."""

    header: DeltaHeader
    sparse: SparseDelta
    scales: NDArray[np.float64]


class Summed(NamedTuple):
    """The sum of the round of a height has come in (sign 1), or no checkpoint took it (-1)."""

    height: int
    step: Step
    sign: int


# What happens to the live anchor; a header: that delta has come in.
Change = DeltaHeader | Expired | Summed


class Rule(Protocol):
    """base: the index before the cut, of which only what is settled counts."""

    # Whether a delta is a selection of values, which a GPU can make by itself.
    is_sparse: bool

    def first_terms(self, roster: Roster) -> DeltaTerms:
        """The terms until the first checkpoint."""

    def frame_bytes_max(self, kept_per_chunk: int = CHUNK) -> int:
        """The size of the largest frame of a density."""

    def cut_bytes(self, terms: DeltaTerms, count: int) -> float:
        """About the size of a cut of so many deltas."""

    def looks_back_to(self, height: int) -> range:
        """The heights whose cuts are needed again to get from this one to the next."""

    def open(self, delta: Delta, base: DeltaIndex, sparse: SparseDelta | None = None) -> Any:
        """Check and decode a delta, for `Tally.add`. sparse: what this member encoded in it."""

    def terms_after(self, base: DeltaIndex, cut: Deltas, roster: Roster) -> DeltaTerms:
        """The terms of the next height."""

    def apply_cut(
        self, base: DeltaIndex, anchor: Anchor, cut: Deltas, terms: DeltaTerms, earlier: Earlier
    ) -> Outcome:
        """Add a cut to the committed anchor, in place; members take `Tally.shortcut` where they
        can. terms: of the next height."""

    def parts(self, base: DeltaIndex, cut: Deltas, outcome: Outcome) -> dict[bytes, Part]:
        """Who gave what to an outcome."""

    def tally(self, me: bytes, index: DeltaIndex, committed: Anchor) -> "Tally":
        """Begin one, with the anchor of the index's height."""


class Shortcut(NamedTuple):
    """A way to a cut's outcome from a copy of the live anchor.

    surplus: what is in that and not in the cut; finish: takes the base, the cut, the next terms and
    those deltas, and gives the same as `Rule.apply_cut`."""

    surplus: Cut
    finish: Callable[[DeltaIndex, Deltas, DeltaTerms, Deltas], Outcome]


class Tally(Protocol):
    """Follows a member's index, which changes first. earlier: None if those cuts are not here."""

    live: Anchor

    def add(self, opened: Any) -> list[Change]:
        """A delta has become pending."""

    def commit(
        self,
        base: DeltaIndex,
        outcome: Outcome,
        unknown: Deltas,
        expired: Deltas,
        earlier: Earlier | None,
    ) -> list[Change]:
        """A cut is committed. unknown: of it, never pending; expired: pending no more."""

    def begin(self, committed: Anchor, pending: Deltas, earlier: Earlier | None) -> None:
        """Start again, from the anchor of the index's height, which becomes the live one."""

    def deltas_per_cut(self, mesh: MeshParameters) -> int:
        """How many deltas each member makes between two checkpoints."""

    def why_due(
        self,
        mesh: MeshParameters,
        validators: Collection[bytes],
        quorum: int,
        away: Collection[bytes],
        quiet_s: float | None,
    ) -> str:
        """Why a checkpoint is due, or "". away: members that do not respond; quiet_s: how long no
        delta has arrived, once that is too long."""

    def cut(self, limit: int) -> Cut:
        """The pending deltas that the next checkpoint should hold."""

    def shortcut(self, cut: Cut) -> Shortcut | None:
        """None if the way from the committed anchor is shorter."""

    def is_fair(self, outcome: Outcome) -> bool:
        """Whether another member's candidate leaves out nothing that it must hold."""
