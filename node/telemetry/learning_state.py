"""What people ask of a run: does it learn, how far is it, and which checkpoint is best? Pure."""

import math

from shoal.node.telemetry.status_client import CheckpointReply, StatusReply

# How much higher a newer checkpoint's loss is that has forgotten something, in nats per token.
WORSE = 0.1
# A change of the training loss by less than this share is none.
STEADY = 0.01


def loss_state(reply: StatusReply) -> str:
    """This node's training loss and where it is going; "" before the first round."""
    training, trend = reply.training, reply.training.trend
    if not 0 < trend.seconds < math.inf:
        return f"loss {training.loss:.3g}" if training.loss else ""
    change = trend.now - trend.earlier
    how = f"{'down' if change < 0 else 'up'} {abs(change):.2g} in"
    if abs(change) <= STEADY * abs(trend.earlier):
        how = "steady for"
    return f"loss {trend.now:.3g}, {how} {about(trend.seconds)}"


def learning_state(reply: StatusReply) -> str:
    """How far the run is, "" for one without an end."""
    run, training = reply.run, reply.training
    if not run.length:
        return ""
    if run.done:
        return "done: all text has been learned"
    if training.state != "training":
        return f"{run.tokens / run.length:.0%} of the run is learned"
    parts = [f"round {training.round + 1} of about {max(run.rounds, training.round + 1)}"]
    if run.checkpoint_seconds:
        parts.append(f"next checkpoint in about {about(run.checkpoint_seconds)}")
    if run.seconds_left:
        parts.append(f"done in about {about(run.seconds_left)}")
    return ", ".join(parts)


def best_state(reply: StatusReply) -> str:
    """Which checkpoint is best, and which newer one is worse; "" if nobody has measured any."""
    losses = {each.height: each.held_out_loss for each in reply.checkpoints if each.held_out_loss}
    best = reply.best_height
    if not best:
        return ""
    measured = f" (held-out loss {losses[best]:.3f})" if best in losses else ""
    said = f"checkpoint {best} is the best so far{measured}"
    newest = max(losses, default=0)
    if newest <= best or best not in losses:
        return said
    if losses[newest] < losses[best] + WORSE:
        # That may be chance, or the other members' text, which counts as much.
        return said
    return f"{said}; {newest} has {losses[newest]:.3f}: the text is being learned by heart"


def metrics_state(reply: StatusReply) -> str:
    """What a task or a program has measured besides its loss, and what it has not."""
    said = [f"{each.name} {each.value:.4g}" for each in reply.training.metrics]
    if reply.training.by_program and not any(each.held_out_loss for each in reply.checkpoints):
        said.append("no held-out loss: that takes `measure` in the program")
    return ", ".join(said)


def is_untrained(checkpoint: CheckpointReply) -> bool:
    """Whether it holds the model as it was before the training."""
    return checkpoint.tokens == 0


def about(seconds: float) -> str:
    """A time that is not known better than this."""
    minutes = round(seconds / 60)
    if seconds < 50:
        return f"{max(10, round(seconds, -1)):.0f} seconds"
    if minutes < 100:
        return f"{minutes} minute{'s' if minutes > 1 else ''}"
    return f"{seconds / 3600:.0f} hours"
