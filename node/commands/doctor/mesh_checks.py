"""Check the mesh as the running node sees it: quorum, commits, training (`shoal doctor`)."""

from collections.abc import Collection
from pathlib import Path

from shoal.node.commands.doctor.findings import Finding, fine, problem, warning
from shoal.node.storage.recovery_advice import new_mesh
from shoal.node.telemetry.mesh_state import why_late
from shoal.node.telemetry.status_client import StatusReply
from shoal.node.telemetry.voters import Voters, voters

# For LINKS_S seconds after its start a node may still have few links.
LINKS_S = 30.0


def judge_quorum(reply: StatusReply, directory: Path, silent: Collection[str] = ()) -> Finding:
    """Whether a quorum of validators can be reached, and still could after a loss.

    silent: ids of members that did not answer; soon after its start, the node's links to the others
    may still be missing.
    """
    seen = voters(reply, silent)
    what = f"{seen.answering} of {seen.votes} validators can be reached, quorum {seen.quorum}"
    missing = [each[:8] for each in seen.silent]
    names = ", ".join(missing[:4]) + (", ..." if len(missing) > 4 else "")
    start = f"start the missing ones or repair the way to them: {names}" if names else "see peers"
    to_come = sum(each not in silent for each in missing)
    is_young = reply.uptime_seconds < LINKS_S and seen.answering + to_come >= seen.quorum
    if seen.spare < 0 and is_young:
        return warning(
            "quorum",
            f"{what}; it started {reply.uptime_seconds:.0f} s ago and may still be connecting",
            "ask again in a minute",
        )
    if seen.spare < 0:
        return problem(
            "quorum",
            f"{what}: no quorum, so nothing is committed",
            f"{start}; if they are lost for good, found a new mesh: {new_mesh(directory)}",
        )
    if missing and not seen.spare:
        return warning(
            "quorum",
            f"{what}: no quorum if one more fails",
            f"{start}; if it is lost for good: shoal replace {directory} {missing[0]}",
        )
    if reply.role == "joining":
        return warning(
            "quorum",
            f"{what}; the mesh has not admitted this node yet",
            "wait a minute; if that does not help, see `shoal peers` and the node's log",
        )
    return _judge_number(seen, what, directory, members=reply.consensus.members)


def _judge_number(seen: Voters, what: str, directory: Path, *, members: int) -> Finding:
    """Whether the mesh would survive the loss of a validator."""
    what = f"{what}: {seen.sentence}"
    if seen.spare or members == 1:
        return fine("quorum", what)
    return warning(
        "quorum",
        what,
        seen.advice(str(directory))
        or f"invite others that may vote: shoal invite {directory} --role validator",
    )


def judge_commits(reply: StatusReply) -> Finding:
    """Whether checkpoints are being committed."""
    since, usual_s = reply.consensus.commit_seconds, reply.consensus.commit_interval_seconds
    what = f"{since:.0f} s since the last commit"
    if since < 0:
        what = f"no commit since this node started {reply.uptime_seconds:.0f} s ago"
    if why := why_late(reply):
        usual = f", usually about {usual_s:.0f} s" if usual_s else ""
        return warning(
            "commits",
            f"{what}{usual}: {why}",
            "find out who is waited for: shoal explain ROUND, shoal peers",
        )
    return fine("commits", what)


def judge_training(reply: StatusReply) -> Finding:
    """Whether this node trains, if it should."""
    state = reply.training.state
    if state.startswith("failed"):
        return problem("training", f"training has {state}", "fix the cause, then restart the node")
    return fine("training", state or "unknown")
