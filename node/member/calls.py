"""Asynchronous effects with a result: computation, disk access and transfers.

A driver runs each call concurrently with everything else and replies with the event Finished.
"""

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any

from shoal.aggregation.rules.rule import Cut, Outcome, RollCall, Roster, Slice
from shoal.compression.blob import Blob
from shoal.gossip.conditions import Conditions
from shoal.gossip.delta import Delta, DeltaReference
from shoal.node.network.transfer_messages import Recalled
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint


class Call[T]:
    """In a procedure, `yield from call` gives its result or raises its error."""

    def __iter__(self) -> Generator[Any, Any, T]:
        result: T = yield self
        return result


class MissingDeltas(Exception):
    """A cut refers to deltas that this node does not have."""

    def __init__(self, missing: list[DeltaReference]) -> None:
        super().__init__(f"this node is missing {len(missing)} deltas of the cut")
        self.missing = missing


@dataclass(frozen=True, eq=False)
class Download(Call[Delta]):
    """Pull a delta. Raises FetchFailed, PeerError or GossipError.

    is_small: whether the delta is expected to be small enough to travel on the link.
    """

    peer: bytes
    item: DeltaReference
    is_small: bool = False


@dataclass(frozen=True, eq=False)
class Add(Call[bool]):
    """Check a delta, store it and add it to the live anchor, which causes the event Held.

    False if it is pending already, or waits for its height. Raises GossipError or FrameError."""

    delta: Delta


@dataclass(frozen=True, eq=False)
class Keep(Call[None]):
    """Store a signed delta without adding it. Raises GossipError."""

    delta: Delta


@dataclass(frozen=True, eq=False)
class DownloadSlice(Call[Blob]):
    """Pull a slice from its member, and check its hash. Raises FetchFailed or PeerError."""

    wanted: Slice


@dataclass(frozen=True, eq=False)
class AddSlice(Call[None]):
    """Hand a slice to the tally. Without words, tell it that the slice cannot be fetched."""

    wanted: Slice
    words: Blob | None


@dataclass(frozen=True, eq=False)
class EndStep(Call[None]):
    """Let a sliced round go on with the members that have answered this roll call."""

    roll: RollCall


@dataclass(frozen=True, eq=False)
class Load(Call[Delta | None]):
    """Read a stored delta."""

    reference: DeltaReference


@dataclass(frozen=True, eq=False)
class AddUp(Call[Outcome]):
    """Compute the next height from a cut. Raises MissingDeltas, GossipError or FrameError."""

    cut: Cut
    basis: Roster | Conditions


@dataclass(frozen=True, eq=False)
class LoadCut(Call[tuple[bytes, bytes] | None]):
    """Read the operation and the certificate of a height."""

    height: int


@dataclass(frozen=True, eq=False)
class Commit(Call[None]):
    """Make the outcome of a cut the committed state."""

    cut: Cut
    outcome: Outcome


@dataclass(frozen=True, eq=False)
class Adopt(Call[None]):
    """Jump to a certified state that was fetched whole."""

    outcome: Outcome


@dataclass(frozen=True, eq=False)
class Resume(Call[None]):
    """Add the deltas that were waiting for the new height, and resume training from it."""


@dataclass(frozen=True, eq=False)
class Write(Call[None]):
    """Report a new checkpoint, and write it to disk if it is to be kept."""

    found: CertifiedCheckpoint
    outcome: Outcome
    is_kept: bool


@dataclass(frozen=True, eq=False)
class FetchNewest(Call[tuple[CertifiedCheckpoint, Outcome] | None]):
    """Fetch and check the newest checkpoint above a height. Raises FetchFailed."""

    holders: tuple[bytes, ...]
    above: int


@dataclass(frozen=True, eq=False)
class AskWhatIsHeld(Call[Recalled | None]):
    """Ask a member for the newest votes and deltas that it has from this node's key.

    The result is None if it does not answer. Raises PeerError.
    """

    peer: bytes
    address: str


@dataclass(frozen=True, eq=False)
class CountStart(Call[None]):
    """Raise this key's start counter above the one that another member knows, if that is higher."""

    boot: bytes


@dataclass(frozen=True, eq=False)
class Retire(Call[None]):
    """Mark this node directory so that it never starts again. Raises DamagedError."""

    why: str
