"""What a status says about members that do harm or differ, and about restores. Pure."""

from collections.abc import Iterator

from shoal.node.common.terminal import counted
from shoal.node.telemetry.status_client import DifferenceReply, HarmReply, StatusReply

SUSPENDED = "suspended"
NAMED_MAX = 3
CAUSES = (
    "Likely causes are labels in another order or from another code table, texts and labels that "
    "no longer match, or modified software"
)


def checkpoint_name(height: int) -> str:
    """Return how to refer to a height."""
    return f"checkpoint {height}" if height else "the initial model"


def is_set_aside(harm: HarmReply) -> bool:
    """Whether the validators have suspended a member by their own decision."""
    return harm.suspended and not harm.objections


def difference_text(difference: DifferenceReply) -> str:
    """Return what the others have found about a member, to follow its name."""
    found = f"differs from the other members, as {difference.reports} of them have measured."
    if not difference.cost:
        return f"{found} What that costs them is unknown, because they cannot measure it."
    return (
        f"{found} They estimate that their validation loss would be {difference.cost:.0%} lower "
        "without it."
    )


def collapse_text(reply: StatusReply) -> str:
    """Return what has happened in a restore that undoes a collapse."""
    restore = reply.restore
    repeated = f" This is the mesh's restore number {restore.number}." if restore.number > 1 else ""
    return (
        f"The model collapsed, as {restore.collapse_objections} members found, so the mesh "
        f"{'returned' if restore.height else 'returns'} to {checkpoint_name(restore.source)}. "
        f"The undone rounds are not repeated, so the model has had less training.{repeated} The "
        "cause is a harmful member, which secure aggregation hides, or too high a learning rate."
    )


def harm_summary(reply: StatusReply) -> str:
    """Return the harmful members in a few words, or ""."""
    harms = (
        f"{'this node' if each.node_id == reply.node_id else each.name or each.node_id[:8]} "
        f"{'is suspended for' if each.suspended else 'is suspected of'} harmful updates"
        for each in reply.harms[:NAMED_MAX]
        if not is_set_aside(each)
    )
    undone = ["collapsed rounds were undone"] if reply.restore.collapse_objections else []
    return "; ".join([*harms, *undone])


def harm_lines(reply: StatusReply, directory: object = "DIR") -> Iterator[str]:
    """Yield a paragraph for each member that does harm or differs, and for the newest restore."""
    for each in reply.harms:
        is_own = each.node_id == reply.node_id
        if is_set_aside(each):
            yield (
                f"The validators have set {'this node' if is_own else _who(each)} aside, so its "
                f"updates do not count. To let it train again, they run `shoal admit {directory} "
                f"{each.node_id[:8]}`."
            )
        else:
            yield _about_this_node(each) if is_own else _about_another(each, directory)
    for other in reply.differences:
        yield (
            f"{'This node' if other.node_id == reply.node_id else _who(other)} "
            f"{difference_text(other)} It stays in, since another population has that effect, "
            "as do wrong labels. To train again without it, the validators run "
            f"`shoal retrain {directory} --without {other.node_id[:8]}`."
        )
    if (restore := reply.restore).collapse_objections:
        yield collapse_text(reply)
    elif restore.height:
        yield (
            f"The mesh returned to {checkpoint_name(restore.source)} at checkpoint "
            f"{restore.height}, and trained again from there."
        )
    elif restore.number:
        yield f"The validators have decided to return to {checkpoint_name(restore.source)}."


def _who(member: HarmReply | DifferenceReply) -> str:
    short = member.node_id[:8]
    return f"{member.name} ({short})" if member.name else short


def _objections(harm: HarmReply) -> str:
    return counted(harm.objections, "member")


def _about_another(harm: HarmReply, directory: object) -> str:
    short, who = harm.node_id[:8], _who(harm)
    evidence = f": {harm.evidence}" if harm.evidence else ""
    if not harm.suspended:
        return (
            f"The updates of {who} seem to harm the model{evidence}. It is suspended once "
            f"{harm.needed} members have objected; so far, {_objections(harm)} did."
        )
    text = f"{who} is suspended, because {_objections(harm)} found its updates harmful{evidence}."
    if not harm.is_undone:
        text += (
            " Its earlier updates are still in the model; to remove them, a quorum of the "
            f"validators runs `shoal restore {directory} {harm.restore_height}`."
        )
    return f"{text} To let it train again, the validators run `shoal admit {directory} {short}`."


def _about_this_node(harm: HarmReply) -> str:
    found = f"{_objections(harm)} found that its updates harm the model"
    if not harm.suspended:
        return f"This node may be suspended: {found}. {CAUSES}."
    return (
        f"This node is suspended: {found}. {CAUSES}. Check the data with `shoal data`, then ask "
        f"the validators to run `shoal admit DIR {harm.node_id[:8]}`."
    )
