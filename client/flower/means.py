"""What the ServerApp gets in a secure job: the weighted mean, in place of every reply.

A site adds its change to the arrays that it was sent. An array that no site trains therefore stays
exactly as it is, and rounding is relative to the update.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from flwr.app import Message, RecordDict
from numpy.typing import NDArray

from shoal.client.array_files import Arrays
from shoal.client.flower import records
from shoal.client.flower.errors import Unsupported
from shoal.client.flower.records import Entry

WEIGHT = "weight"


def have_same_arrays(messages: Sequence[Message]) -> bool:
    """Whether some messages all carry the same model."""
    first, *others = (
        [(key, it.data) for key, it in records.arrays_in(m.content)] for m in messages
    )
    return all(each == first for each in others)


def reads_each_site(messages: Sequence[Message], sites: int) -> bool:
    """Whether some messages are anything but one question that all sites could answer."""
    nodes = {each.metadata.dst_node_id for each in messages}
    is_one_question = len({each.metadata.message_type for each in messages}) == 1
    reaches_all = len(nodes) == sites or have_same_arrays(messages)
    return not (is_one_question and len(nodes) == len(messages) and reaches_all)


class Mean:
    """The weighted mean of the replies to some messages."""

    def __init__(
        self, messages: Sequence[Message], weighted_by: Sequence[str], *, is_relative: bool = True
    ) -> None:
        """Without `is_relative`, a summand does not depend on the arrays that were sent."""
        self._count, self._weighted_by = len(messages), weighted_by
        has_start = is_relative and have_same_arrays(messages)
        sent = records.arrays_in(messages[0].content) if has_start else ()
        self._sent = {key: records.values_of(each) for key, each in sent}

    def _start(self, name: str, values: NDArray[Any]) -> NDArray[Any] | int:
        entry = Entry.named(name)
        sent = self._sent.get(entry.key or "") if entry.kind == "array" else None
        is_alike = sent is not None and (sent.shape, sent.dtype) == (values.shape, values.dtype)
        return sent if sent is not None and is_alike and sent.dtype.kind == "f" else 0

    def summand(self, reply: RecordDict) -> dict[str, NDArray[Any]]:
        """Return what a site adds to the sum."""
        arrays = records.flatten(reply)
        _, weight = records.weight_in(arrays, self._weighted_by)
        summand = {WEIGHT: np.asarray(weight)}
        for name, each in arrays.items():
            values = each.astype(
                np.result_type(each, np.float32) if each.dtype.kind == "f" else float
            )
            start, change = self._start(name, values), np.zeros_like(values)
            # A site without examples may report NaN, and a mask may hold infinity from the start.
            np.subtract(values, start, out=change, where=(values != start) & (weight != 0))
            summand[name] = np.asarray(change * weight)
        return summand

    def of(self, total: Arrays) -> dict[str, NDArray[Any]]:
        """Return the mean, with the names of `flatten`."""
        if not (weight := float(total[WEIGHT])) > 0:
            raise Unsupported("the sites' replies have no weight; no site has any examples")
        changes = {name: each for name, each in total.items() if name != WEIGHT}
        return {
            name: np.asarray(self._start(name, it) + it / weight) for name, it in changes.items()
        }

    def replies(self, total: Arrays) -> list[RecordDict]:
        """Return one reply for each message. Their weights add up to that of all sites."""
        mean, weight = self.of(total), float(total[WEIGHT])
        name, _ = records.weight_in(mean, self._weighted_by)
        share, rest = (
            divmod(weight, self._count) if weight.is_integer() else (weight / self._count, 0)
        )
        reply = records.rebuild(mean)
        replies = [records.share(reply) for _ in range(self._count)]
        for at, each in enumerate(replies if name else ()):
            records.replace(each, name, np.asarray(share + (at < rest)))
        return replies
