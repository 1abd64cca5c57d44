"""How many validators a mesh can still lose, and which members should be promoted. Pure.

Two validators are worse than one, because both are needed. Three tolerate one crash, and four
tolerate one Byzantine node.
"""

from collections.abc import Collection
from dataclasses import dataclass

from shoal.node.telemetry.status_client import PeerReply, StatusReply

# The validator counts that are worth reaching. The counts between them tolerate little more.
GOOD_NUMBERS = (1, 3, 4, 7)


@dataclass(frozen=True, slots=True)
class Voters:
    """The validators as one node sees them.

    Attributes:
        votes: The number of validators.
        answering: How many of them respond.
        quorum: How many of them are needed.
        silent: The ids of those that do not respond.
        willing: The ids of responding members that may become validators.
    """

    votes: int
    answering: int
    quorum: int
    silent: tuple[str, ...] = ()
    willing: tuple[str, ...] = ()

    @property
    def spare(self) -> int:
        """How many more validators can fail before commits stop; negative if they have stopped."""
        return self.answering - self.quorum

    @property
    def coming(self) -> tuple[str, ...]:
        """The members to promote in order to reach the next of GOOD_NUMBERS."""
        total = self.votes + len(self.willing)
        wanted = max(each for each in GOOD_NUMBERS if each <= max(1, total))
        return self.willing[: max(0, wanted - self.votes)]

    @property
    def sentence(self) -> str:
        """How many more validators can fail, as a sentence."""
        if self.spare < 0:
            return f"{self.answering} of {self.votes} validators answer, {self.quorum} are needed"
        if self.spare:
            return f"the mesh can lose {self.spare} more of its {self.votes} validators"
        if self.votes == 1:
            return "the mesh cannot continue if its only validator is lost"
        return f"the mesh cannot lose a validator, because {self.quorum} are needed"

    def advice(self, directory: str = "DIR") -> str:
        """Return the command that improves fault tolerance, or "" if that needs more members."""
        return f"shoal promote {directory}" if self.coming else ""


def voters(reply: StatusReply, unheard: Collection[str] = ()) -> Voters:
    """Count the validators in a status. `unheard` has short ids to treat as not responding."""
    others = [peer for peer in reply.peers if peer.validator]
    silent = tuple(
        peer.node_id for peer in others if not answers(peer) or peer.node_id[:8] in unheard
    )
    own = int(reply.role == "validator")
    return Voters(
        votes=reply.consensus.validators,
        answering=len(others) - len(silent) + own,
        quorum=reply.consensus.quorum,
        silent=silent,
        willing=tuple(
            sorted(
                peer.node_id
                for peer in reply.peers
                if peer.may_vote and not peer.validator and answers(peer)
            )
        ),
    )


def answers(peer: PeerReply) -> bool:
    """Whether a peer answers; a node that has just started has no opinion yet, only links."""
    if peer.liveness:
        return peer.liveness in ("alive", "suspect")
    return peer.state == "connected"
