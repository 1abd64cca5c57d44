"""The events that `Member.step` takes and the effects that it returns.

Effects of the kinds in `InOrder` are carried out one after the other, and a Persist is durable
before the next of them starts. All others may overtake them, so that a slow disk delays votes and
nothing else. A driver may crash between any two effects.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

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
from shoal.node.member.calls import Call
from shoal.node.network.link_messages import LinkMessage


@dataclass(frozen=True, slots=True, eq=False)
class Finished:
    """A call has returned a result or raised an error."""

    call: Call[Any]
    result: object = None
    error: Exception | None = None


@dataclass(frozen=True, slots=True)
class Recorded:
    """The reply to Decided and Restored: the checkpoint of this height is recorded on disk."""

    height: int


@dataclass(frozen=True, slots=True)
class Receiving:
    """This member's downloads, or those of a peer, are slow but advance."""

    is_own: bool


@dataclass(frozen=True, slots=True)
class SendVote:
    """Send a consensus message. It may be lost, since everything essential is retransmitted."""

    peers: tuple[bytes, ...]
    data: bytes
    is_broadcast: bool = False


@dataclass(frozen=True, slots=True)
class SendMessage:
    """Send any other message."""

    peer: bytes
    message: LinkMessage


@dataclass(frozen=True, slots=True)
class Dial:
    """Keep links to these addresses, each with the id that must answer there."""

    targets: Mapping[str, bytes]
    is_large: bool


@dataclass(frozen=True, slots=True)
class TickAt:
    """Send one Tick at this time, instead of the one that was requested before."""

    at: float


@dataclass(frozen=True, slots=True)
class Blame:
    """A peer sent a message that was rejected."""

    peer: bytes
    reason: str


@dataclass(frozen=True, slots=True)
class Halt:
    """Stop the node with this error."""

    error: Exception


@dataclass(frozen=True, slots=True)
class MaySign:
    """No member holds signatures that this node has forgotten, so it may publish deltas."""


@dataclass(frozen=True, slots=True)
class CountOn:
    """Give further deltas sequence numbers above this one."""

    sequence: int


@dataclass(frozen=True, slots=True)
class StageEnded:
    """Timing of one stage of a cut, for telemetry. seconds: None for the time since the last
    stage."""

    height: int
    stage: str
    seconds: float | None = None


# These events may be queued, in order of arrival, while the disk is busy.
type OfConsensus = Received | TimerFired | Submitted
type Event = (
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
    | Receiving
    | Held
    | Finished
)
InOrder = Persist | SendVote | SetTimer | CancelTimer | Decided | Restored
type Notice = MaySign | CountOn | StageEnded
type Immediate = SendMessage | Dial | TickAt | Blame | Halt | Notice | Call[Any]
type Effect = InOrder | Immediate
