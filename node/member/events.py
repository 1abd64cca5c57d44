"""What happens to a member, and what it has done: the two ends of `Member.step`.

Effects of the kinds in `InOrder` are carried out one after the other, and a Persist is durable
before the next of them starts. All others may overtake them, so that a slow disk delays votes and
nothing else. A driver may crash between any two effects.
"""

from dataclasses import dataclass
from typing import Any, TypeAlias

from shoal.consensus.pbft.effects import (
    CancelTimer,
    Decided,
    Persist,
    Received,
    Restored,
    SetTimer,
    Started,
    Submitted,
    TimerFired,
)
from shoal.gossip.liveness.messages import ProbeReceived
from shoal.gossip.relay.relay_events import (
    Announced,
    Arriving,
    Held,
    LinkDown,
    LinkUp,
    SummaryReceived,
    Tick,
)
from shoal.node.member.jobs import Job
from shoal.node.network.link_messages import LinkMessage


@dataclass(frozen=True, slots=True, eq=False)
class Finished:
    """A job has returned this, or raised an error."""

    job: Job[Any]
    result: object = None
    error: Exception | None = None


@dataclass(frozen=True, slots=True)
class Recorded:
    """The answer to Decided and Restored: the checkpoint of this height is known on the disk."""

    height: int


@dataclass(frozen=True, slots=True)
class SendVote:
    """Send a message of consensus. It may be lost: all that matters is sent again."""

    peers: tuple[bytes, ...]
    data: bytes
    is_broadcast: bool = False


@dataclass(frozen=True, slots=True)
class SendMessage:
    """Send any other message."""

    peer: bytes
    message: LinkMessage


@dataclass(frozen=True, slots=True)
class Blame:
    """A peer has sent something that was refused."""

    peer: bytes
    reason: str


@dataclass(frozen=True, slots=True)
class Halt:
    """End the node with this error."""

    error: Exception


@dataclass(frozen=True, slots=True)
class MaySign:
    """Others hold nothing from this key that it has forgotten, so it may publish deltas."""


@dataclass(frozen=True, slots=True)
class CountOn:
    """Number further deltas above this."""

    sequence: int


@dataclass(frozen=True, slots=True)
class StageEnded:
    """For those who watch a cut. seconds: None for the time since its last stage."""

    height: int
    stage: str
    seconds: float | None = None


# These may wait while the disk is busy, in the order in which they came.
OfConsensus: TypeAlias = Received | TimerFired | Submitted
Event: TypeAlias = (
    Started
    | Tick
    | LinkUp
    | LinkDown
    | OfConsensus
    | Recorded
    | ProbeReceived
    | Announced
    | SummaryReceived
    | Arriving
    | Held
    | Finished
)
InOrder = Persist | SendVote | SetTimer | CancelTimer | Decided | Restored
Notice: TypeAlias = MaySign | CountOn | StageEnded
Effect: TypeAlias = InOrder | SendMessage | Blame | Halt | Notice | Job[Any]
