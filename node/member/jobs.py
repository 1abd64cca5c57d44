"""Effects that take time and have a result: arithmetic, the disk, and transfers.

A driver does each beside everything else, and answers with the event Finished.
"""

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from shoal.gossip.delta import Delta, DeltaReference
from shoal.gossip.rule.rule import Cut, Outcome, Roster
from shoal.gossip.weighting.delta_terms import DeltaTerms
from shoal.node.network.transfer_messages import Recalled
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint

T = TypeVar("T")


class Job(Generic[T]):
    """In a procedure, `yield from job` gives its result or raises its error."""

    def __iter__(self) -> Generator[Any, Any, T]:
        result: T = yield self
        return result


class MissingDeltas(Exception):
    """A cut names deltas that are not here."""

    def __init__(self, missing: list[DeltaReference]) -> None:
        super().__init__(f"{len(missing)} deltas of the cut are not here")
        self.missing = missing


@dataclass(frozen=True, eq=False)
class Download(Job[Delta]):
    """Pull a delta. Raises FetchFailed, PeerError or GossipError."""

    peer: bytes
    item: DeltaReference


@dataclass(frozen=True, eq=False)
class Add(Job[bool]):
    """Check a delta, store it and add it to the live anchor, which causes the event Held.

    False if it is pending already, or waits for its height. Raises GossipError or FrameError."""

    delta: Delta


@dataclass(frozen=True, eq=False)
class Keep(Job[None]):
    """Store a signed delta without adding it. Raises GossipError."""

    delta: Delta


@dataclass(frozen=True, eq=False)
class Load(Job[Delta | None]):
    """Read a stored delta."""

    reference: DeltaReference


@dataclass(frozen=True, eq=False)
class AddUp(Job[Outcome]):
    """Work out a cut as the next height. Raises MissingDeltas, GossipError or FrameError."""

    cut: Cut
    basis: Roster | DeltaTerms


@dataclass(frozen=True, eq=False)
class LoadCut(Job[tuple[bytes, bytes] | None]):
    """Read the operation and the certificate of a height."""

    height: int


@dataclass(frozen=True, eq=False)
class Commit(Job[None]):
    """Make the outcome of a cut the committed state."""

    cut: Cut
    outcome: Outcome


@dataclass(frozen=True, eq=False)
class Adopt(Job[None]):
    """Jump to a certified state that was fetched whole."""

    outcome: Outcome


@dataclass(frozen=True, eq=False)
class Resume(Job[None]):
    """Add the deltas that waited for the new height, and let training go on from it."""


@dataclass(frozen=True, eq=False)
class Write(Job[None]):
    """Report a checkpoint that has been reached, and put it on the disk if it is kept."""

    found: CertifiedCheckpoint
    outcome: Outcome
    is_kept: bool


@dataclass(frozen=True, eq=False)
class FetchNewest(Job[tuple[CertifiedCheckpoint, Outcome] | None]):
    """Fetch and check the newest checkpoint above a height. Raises FetchFailed."""

    holders: tuple[bytes, ...]
    above: int


@dataclass(frozen=True, eq=False)
class AskWhatIsHeld(Job[Recalled | None]):
    """Ask a member what it holds from this key; None if it is silent. Raises PeerError."""

    peer: bytes
    address: str


@dataclass(frozen=True, eq=False)
class CountStart(Job[None]):
    """Count this start after the one that another member knows, if that is later."""

    boot: bytes


@dataclass(frozen=True, eq=False)
class Retire(Job[None]):
    """Keep this directory from ever starting again. Raises DamagedError."""

    why: str
