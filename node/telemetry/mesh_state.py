"""One sentence on the state of the mesh: how it learns, or why it does not. Pure.

It is judged from one node's status, so it is what that node can see.
"""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from shoal.gossip.relay.due import is_due
from shoal.node.common.terminal import duration
from shoal.node.settings.run_length import CHECKPOINT_S
from shoal.node.telemetry.learning_state import best_state, is_untrained, learning_state, loss_state
from shoal.node.telemetry.status_client import CheckpointReply, StatusReply, as_plain
from shoal.node.telemetry.voters import voters

# A checkpoint is late after this many of the usual intervals, and never before so many seconds.
LATE_INTERVALS = 5
LATE_S = 60.0
AWAY_NAMED = 2


def is_late(silent_s: float, usual_s: float) -> bool:
    """Whether a checkpoint is overdue; usual_s: between the last ones, 0 if unknown."""
    return silent_s > max(LATE_S, LATE_INTERVALS * usual_s)


class MeshState(NamedTuple):
    """committing: whether checkpoints come as they should. tone: warn if they do although something
    is wrong, plain if it is too early to tell."""

    committing: bool
    sentence: str
    tone: Literal["good", "plain", "warn", "bad"]


def mesh_state(reply: StatusReply, names: Mapping[str, str] | None = None) -> MeshState:
    """Judge the mesh by a node's status. names: of members by id, besides those that it knows."""
    consensus, training = reply.consensus, reply.training
    if reply.role == "joining":
        joining = f"joining for {duration(reply.uptime_seconds)}: no member yet"
        return MeshState(False, joining, "bad" if is_late(reply.uptime_seconds, 0) else "plain")
    learning, best = learning_state(reply), best_state(reply)
    if reply.run.done and not reply.gossip.pending_deltas:
        return MeshState(True, _joined(learning, best), "good")
    committed = consensus.commit_seconds >= 0
    silent_s = consensus.commit_seconds if committed else reply.uptime_seconds
    last = f"no checkpoint for {duration(silent_s)}"
    if (seen := voters(reply)).spare < 0:
        return MeshState(False, f"{last}: {seen.sentence}", "bad")
    if why := why_late(reply):
        return MeshState(False, f"{last}: {why}", "bad")
    away, loss = _away(reply, names or {}), loss_state(reply)
    is_ill = bool(away) or training.state.startswith("failed")
    if not committed:
        sentence = _joined(f"starting: {last}", loss, learning, away)
        return MeshState(False, sentence, "warn" if is_ill else "plain")
    newest = max(reply.checkpoints, key=lambda each: each.height, default=CheckpointReply())
    checkpoint = f"checkpoint {newest.height} was committed {duration(silent_s)} ago"
    if is_untrained(newest) and reply.run.length:
        checkpoint = f"checkpoint {newest.height} is the model as it was, nothing is learned yet"
    if training.state == "training":
        # Where a run ends, when the next checkpoint comes says more than when the last one did.
        if learning and best:
            checkpoint = ""
        of_model = _joined(checkpoint, best if reply.best_height < newest.height else "")
        sentence = f"learning: {_joined(loss, learning, of_model)}"
    else:
        own = f"this node: {training.state or 'does not train'}"
        sentence = _joined(checkpoint, own, learning, best)
    return MeshState(True, _joined(sentence, away), "warn" if is_ill else "good")


def _joined(*parts: str) -> str:
    return "; ".join(filter(None, parts))


def _away(reply: StatusReply, names: Mapping[str, str]) -> str:
    """Who is dead, and whether the mesh can do without more; "" if nobody is."""
    gone = sorted(
        names.get(peer.node_id) or peer.name or peer.node_id[:8]
        for peer in reply.peers
        if peer.liveness == "dead"
    )
    if not gone:
        return ""
    who = " and ".join(gone) if len(gone) <= AWAY_NAMED else f"{len(gone)} members"
    said, seen = f"{who} {'is' if len(gone) == 1 else 'are'} away", voters(reply)
    if seen.silent and not seen.spare:
        return f"{said}, one more validator and no checkpoint can be made"
    return said


def why_late(reply: StatusReply) -> str:
    """Why the next checkpoint is late; "" if it is not, or none is due."""
    consensus, training = reply.consensus, reply.training
    pending = reply.gossip.pending_deltas
    committed = consensus.commit_seconds >= 0
    silent_s = consensus.commit_seconds if committed else reply.uptime_seconds
    is_done = (training.state == "finished" or reply.run.done) and not pending
    # In a run that ends the clock asks for one, however quickly the last ones came.
    is_early = reply.run.length and silent_s <= CHECKPOINT_S + LATE_S
    if is_done or is_early or not is_late(silent_s, consensus.commit_interval_seconds):
        return ""
    if not consensus.view_active:
        return f"the validators are changing their leader (view {consensus.view})"
    if pending:
        if waits := _what_it_takes(reply):
            # The first one takes as long as it takes.
            return waits if committed else ""
        return f"{pending} deltas wait, and {consensus.validators} validators do not agree on them"
    if training.state.startswith("failed"):
        return f"no deltas came, and training here {training.state}"
    if not training.round and training.state == "training":
        step = f"step {training.round_steps + 1} of {training.local_steps}"
        return f"the first round is being computed, {step} here"
    return "no member sends deltas"


def _what_it_takes(reply: StatusReply) -> str:
    """What the next checkpoint waits for; "" if one is due."""
    own = reply.gossip.pending_deltas - sum(peer.pending_deltas for peer in reply.peers)
    of_validators = [peer.pending_deltas for peer in reply.peers if peer.validator]
    if reply.role == "validator":
        of_validators.append(own)
    of_all = [own, *(peer.pending_deltas for peer in reply.peers)]
    quorum, rounds = reply.consensus.quorum, max(1, reply.training.rounds_per_checkpoint)
    if is_due(of_validators, of_all, quorum=quorum, rounds=rounds):
        return ""
    ready = sum(pending >= rounds for pending in of_validators)
    return (
        f"it waits until {quorum} of {reply.consensus.validators} validators have made {rounds} "
        f"rounds, now {ready}"
    )


def status_facts(reply: StatusReply) -> dict[str, Any]:
    """A status as JSON, with the state of the mesh first."""
    return {"mesh_state": mesh_state(reply)._asdict(), **as_plain(reply)}
