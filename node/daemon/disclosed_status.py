"""Reduces a node's status to its declared fields (node/settings/disclosures.py)."""

from collections.abc import Collection, Mapping
from functools import cache, reduce
from typing import Any

from google.protobuf.message import Message

from shoal.node.settings.disclosures import Disclosed
from shoal.node.telemetry.status_client import StatusReply
from shoal.node.telemetry.validation_text import LABEL_F1

# Field names, each with those inside it. An empty mapping keeps the whole field.
Fields = Mapping[str, "Fields"]


def disclosed_status(
    reply: StatusReply, disclosed: Disclosed, channels: tuple[str, ...] = ("status",)
) -> StatusReply:
    """Remove from a status every field that these channels do not declare, and return it."""
    # What follows a colon is an error message or advice, which may name files.
    reply.training.state = reply.training.state.partition(":")[0]
    overall = [each for each in reply.training.metrics if LABEL_F1 not in each.name]
    del reply.training.metrics[:]
    reply.training.metrics.extend(overall)
    _prune(reply, _fields(disclosed.paths, channels))
    return reply


@cache
def _fields(paths: Collection[str], channels: tuple[str, ...]) -> Fields:
    tree: dict[str, Any] = {}
    for channel, *names in (path.split(".") for path in paths):
        if channel in channels:
            reduce(lambda branch, name: branch.setdefault(name, {}), names, tree)
    return tree


def _prune(message: Message, fields: Fields) -> None:
    for field, value in message.ListFields():
        if field.name not in fields:
            message.ClearField(field.name)
        elif inner := fields[field.name]:
            for each in [value] if isinstance(value, Message) else value:
                _prune(each, inner)
