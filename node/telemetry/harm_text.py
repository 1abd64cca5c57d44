"""What a status says about harmful members and restores, for all places that show it. Pure."""

from collections.abc import Iterator

from shoal.node.telemetry.status_client import HarmReply, StatusReply

SUSPENDED = "suspended"
NAMED_MAX = 3
CAUSES = (
    "Likely causes are labels in another order or from another code table, texts and labels that "
    "no longer match, or modified software"
)


def checkpoint_name(height: int) -> str:
    """Return how to refer to a height."""
    return f"checkpoint {height}" if height else "the initial model"


def harm_summary(reply: StatusReply) -> str:
    """Return the harmful members in a few words, or ""."""
    return "; ".join(
        f"{'this node' if each.node_id == reply.node_id else each.name or each.node_id[:8]} "
        f"{'is suspended for' if each.suspended else 'is suspected of'} harmful updates"
        for each in reply.harms[:NAMED_MAX]
    )


def harm_lines(reply: StatusReply, directory: object = "DIR") -> Iterator[str]:
    """Yield one paragraph for each harmful member, and one for the newest restore."""
    for each in reply.harms:
        is_own = each.node_id == reply.node_id
        yield _about_this_node(each) if is_own else _about_another(each, directory)
    if (restore := reply.restore).height:
        yield (
            f"The mesh returned to {checkpoint_name(restore.source)} at checkpoint "
            f"{restore.height}, and trained again from there."
        )
    elif restore.number:
        yield f"The validators have decided to return to {checkpoint_name(restore.source)}."


def _objections(harm: HarmReply) -> str:
    return f"{harm.objections} member{'s' * (harm.objections != 1)}"


def _about_another(harm: HarmReply, directory: object) -> str:
    short = harm.node_id[:8]
    who = f"{harm.name} ({short})" if harm.name else short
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
