"""The mesh's validation metrics as text, for `shoal status`, the dashboard and the end of a run."""

import math
from collections.abc import Iterable, Mapping
from copy import copy

from shoal.node.common.terminal import counted
from shoal.node.telemetry.status_client import MetricReply, StatusReply
from shoal.training.scores import EXACT_MATCH, FIELD_F1, MEAN_CHRF, MEAN_F1, OWN_SCORE, VALID_JSON

# The stages of the final evaluation, as `Validation.stage` in inspect.proto describes them.
SCORING, COLLECTING, COLLECTED, EXCHANGED = "scoring", "collecting", "collected", "exchanged"
# The values of `Validation.secure_sum`.
PENDING, SUMMED, OVERDUE = "pending", "summed", "overdue"
WHY_PRIVATE = {
    PENDING: "the members' metrics are combined at the end of the run",
    OVERDUE: "combining the metrics privately needs a mesh of 3 to 16 members, of which more than "
    "two thirds have validation data, have scored the last checkpoint and are still running",
}
# The upper limit of the mesh parameter `epochs`.
EPOCHS_MAX = 1000
LABEL_F1 = "f1/"
WORST_LABELS_SHOWN = 5


def unit_of(reply: StatusReply) -> str:
    """Return what the node counts: "tokens" or "examples"."""
    return "examples" if reply.training.unit == "examples" else "tokens"


def checkpoint_name(reply: StatusReply, height: int) -> str:
    """Return text such as "round 10 (checkpoint 21)". A secure round takes several checkpoints."""
    rounds = next((each.mesh_rounds for each in reply.checkpoints if each.height == height), 0)
    return f"round {rounds} (checkpoint {height})" if rounds else f"checkpoint {height}"


def metrics_of(messages: Iterable[MetricReply]) -> dict[str, float]:
    """Return metrics by name, with the loss last."""
    return {each.name: each.value for each in sorted(messages, key=lambda m: m.name == "loss")}


def metric_title(name: str) -> str:
    """Return a metric's name as it is usually written."""
    titles = {"macro_f1": "macro F1", "micro_f1": "micro F1", "chrf": "chrF"}
    titles |= {"pearson": "Pearson", "spearman": "Spearman", "exact_match": "exact match"}
    titles |= {FIELD_F1: "field F1", VALID_JSON: "valid JSON", MEAN_CHRF: "mean chrF"}
    titles |= {OWN_SCORE: "own score"}
    titles |= {"mean_spearman": "mean Spearman of members", MEAN_F1: "mean macro F1 of members"}
    titles |= {"ndcg_at_10": "nDCG@10", "mrr_at_10": "MRR@10", "recall_at_10": "recall@10"}
    titles |= {each: each.upper() for each in ("f1", "bleu", "wer", "cer", "rmse", "mae")}
    return titles.get(name, name)


def describe_metrics(metrics: Mapping[str, float]) -> str:
    """Return text such as "accuracy 0.9062, loss 0.4121"."""
    return ", ".join(f"{metric_title(name)} {value:.4g}" for name, value in metrics.items())


def worst_labels(metrics: Mapping[str, float]) -> str:
    """Return the labels with the lowest F1, such as "refund 0.500, fee 0.750"."""
    labels = sorted((value, name) for name, value in metrics.items() if name.startswith(LABEL_F1))
    shown = labels[:WORST_LABELS_SHOWN] if len(labels) > 1 else []
    return ", ".join(f"{name.removeprefix(LABEL_F1):.60} {value:.3f}" for value, name in shown)


def in_answers(metrics: Mapping[str, float], answers: int) -> str:
    """Return the number of a language model's scored answers, to follow its number of tokens."""
    if not (answers and EXACT_MATCH in metrics):
        return ""
    return f" in {counted(answers, 'answer')}"


def validation_scope(reply: StatusReply) -> str:
    """Return which checkpoint was scored on how much data of which members."""
    validation, unit = reply.validation, unit_of(reply)
    data = f"{validation.count:,} validation {unit}"
    if not validation.count:
        data = "validation data of unknown size"
    elif not validation.full:
        data = f"a sample of {data}"
    owners = f"{validation.members} of {validation.mesh_members} members"
    if validation.without:
        owners += f" (without {validation.without})"
    if validation.members > 1 and not validation.count:
        owners += (
            ", weighted by their training data" if validation.by_data_size else ", weighted equally"
        )
    if validation.is_private:
        why = WHY_PRIVATE.get(validation.secure_sum, "a mesh with privacy does not share metrics")
        owners = f"this node only ({why})"
    elif validation.secure_sum == SUMMED:
        owners += ", combined by secure aggregation"
    if unit == "tokens":
        data += in_answers(metrics_of(validation.metrics), validation.generated)
    elif validation.generated:
        owners += f", with text generated for {validation.generated:,}"
    scope = f"{checkpoint_name(reply, validation.height)} on {data} from {owners}"
    return "; ".join([scope, *(_partial_text(reply, name) for name in sorted(validation.partial))])


def _partial_text(reply: StatusReply, name: str) -> str:
    validation, title = reply.validation, metric_title(name)
    if not (members := validation.partial[name]):
        return f"{title} is undefined"
    some = f"{members} of {validation.members} members"
    if name not in metrics_of(validation.metrics):
        return f"{title} is defined at only {some}, too few to combine it privately"
    how = "unweighted mean" if validation.secure_sum == SUMMED else "mean"
    return f"{title} is the {how} of the {some} at which it is defined"


def of_best(reply: StatusReply) -> StatusReply:
    """Return a copy of a status with the metrics of the best checkpoint, if it has its own."""
    reply = copy(reply)
    if reply.HasField("best_validation"):
        reply.validation.CopyFrom(reply.best_validation)
    return reply


def validation_state(reply: StatusReply) -> str:
    """Return the metrics with their scope, or "" if no checkpoint has been scored."""
    if not reply.validation.members:
        return ""
    return f"{describe_metrics(metrics_of(reply.validation.metrics))} for {validation_scope(reply)}"


def member_rows(reply: StatusReply) -> list[list[str]]:
    """Return a header and one row for each member, or [] if there is at most one member."""
    validation = reply.validation
    if len(validation.by_member) < 2:
        return []
    names = [name.replace("mean_spearman", "spearman") for name in metrics_of(validation.metrics)]
    rows = []
    for member in validation.by_member:
        values = metrics_of(member.metrics)
        cells = [f"{values[name]:.4g}" if name in values else "-" for name in names]
        count = f"{member.count:,}" if member.count else "-"
        rows.append([member.name or member.node_id[:8], count, *cells])
    return [["member", unit_of(reply), *map(metric_title, names)], *sorted(rows)]


def more_training(reply: StatusReply) -> tuple[str, int] | None:
    """Return why a run that has ended should continue, and to how many epochs, or None."""
    validation, epochs = reply.validation, reply.run.epochs
    if not (reply.run.done and 0 < epochs < EPOCHS_MAX) or reply.HasField("privacy"):
        return None
    if validation.absent_members:
        why = (
            f"The run ended with {validation.absent_members} of {validation.mesh_members} members "
            "offline, so the model may not have learned their data, or may have forgotten it."
        )
    elif validation.loss_drop > 0 and all(each.is_undone for each in reply.harms):
        whose = "This node's" if validation.is_private else "The"
        why = (
            f"{whose} validation loss was still falling fast at the end of the run (by "
            f"{validation.loss_drop:.0%} in its last part), so more training will probably help."
        )
    else:
        return None
    return why, min(EPOCHS_MAX, math.ceil(2 * epochs))


def advice_to_continue(reply: StatusReply, directory: object = "DIR") -> str:
    """Return why and how an operator continues a run, or "" if there is no reason to."""
    if (found := more_training(reply)) is None:
        return ""
    why, more = found
    return (
        f"{why} To continue to {more} epochs in total, restart every member with "
        f"`shoal run {directory} --epochs {more} --until-done`."
    )
