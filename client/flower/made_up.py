"""The replies that a trial makes up, from one real reply of the proposer's ClientApp.

Drawing numbers for a large model takes longer than averaging them, so two sets of replies take
turns. Their losses and scores improve in every round, so that an app does not stop early.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from flwr.app import Array, Message, RecordDict
from numpy.typing import NDArray

from shoal.client.array_files import Arrays
from shoal.client.flower import records
from shoal.client.flower.means import Mean
from shoal.client.flower.records import NUMBER, Entry

# How much smaller and larger than the real ones the extreme replies are.
EXTREME = 10_000
# FedAdam circles chaotically around a mean that moves much less than its own step, and then
# magnifies rounding. The two sets of arrays therefore differ by about this much, or more.
SWING_MIN = 0.1
# In this round, a made-up loss is twice the real one, and a score half of it.
HALFWAY_ROUND = 50
# A wrong guess here can only shorten the trial.
LOSSES = re.compile("loss|err|mse|mae|perplex", re.IGNORECASE)
SCORES = re.compile("acc|auc|f1|score|precision|recall|dice|iou|r2", re.IGNORECASE)


def improving(name: str, value: Any, number: int) -> Any:
    """Return a metric for a round. It nears `value` from the bad side, and so meets no target."""
    factor = 1 + HALFWAY_ROUND / number
    if not isinstance(value, int | float | np.floating) or not _trend(name):
        return value
    return value * factor if (_trend(name) < 0) == (value > 0) else value / factor


def _trend(name: str | None) -> int:
    return -1 if LOSSES.search(name or "") else 1 if SCORES.search(name or "") else 0


def _is_count(entry: Entry, values: NDArray[Any]) -> bool:
    return values.dtype.kind != "f" or (entry.kind != "array" and bool(np.all(values % 1 == 0)))


class Real:
    """A real reply to a message."""

    def __init__(self, message: Message, content: RecordDict) -> None:
        self.content = content
        self.trending: list[Entry] = []
        self._updates: dict[Entry, NDArray[Any]] = {}
        sent = dict(records.arrays_in(message.content))
        for name, values in records.flatten(content).items():
            if _is_count(entry := Entry.named(name), values):
                continue
            if entry.form == NUMBER and values.ndim == 0 and _trend(entry.key):
                self.trending.append(entry)
            elif entry.kind == "array" and entry.key in sent:
                start = records.values_of(sent[entry.key])
                # An array that is nearer to zero than to the model is a gradient or the like.
                if start.shape == values.shape and _size(values - start) <= _size(values):
                    self._updates[entry] = values - start

    def following(self, message: Message) -> RecordDict:
        """Return the reply with the same update to the model of another message."""
        reply, sent = records.share(self.content), dict(records.arrays_in(message.content))
        for entry, update in self._updates.items():
            if entry.key in sent and tuple(sent[entry.key].shape) == update.shape:
                values = records.values_of(sent[entry.key]) + update
                reply[entry.record][entry.key] = Array(np.asarray(values, entry.form))
        return reply


def _size(values: NDArray[Any]) -> float:
    return float(np.abs(values).sum(dtype=np.float64))


def _change(reply: RecordDict, change: Callable[[Entry, NDArray[Any]], Any]) -> None:
    """Change each number of a reply. Bytes stay, since they may be a file."""
    for name, values in records.flatten(reply).items():
        is_numbers = values.size and values.itemsize > 1
        if is_numbers and (changed := change(Entry.named(name), values)) is not values:
            records.replace(reply, name, np.asarray(changed, values.dtype))


def _varied(real: Real, at: int, turn: int, metrics_turn: int) -> RecordDict:
    """Return a reply with other numbers of the same sign."""
    for_arrays = np.random.default_rng([0, turn, at])
    for_metrics = np.random.default_rng([1, metrics_turn, at])

    def change(entry: Entry, values: NDArray[Any]) -> Any:
        rng = for_arrays if entry.kind == "array" else for_metrics
        if _is_count(entry, values):
            return values * (1 + at * rng.integers(1, 5))
        size, shift = (at + 1) * rng.random(values.shape, np.float32), 0.1 * np.abs(values).mean()
        if entry.kind == "array":
            return values * (1 + size) + np.copysign(max(shift, SWING_MIN) * (size + turn), values)
        return values * (1 + size) + np.copysign((shift or 0.1) * size, values)

    _change(reply := records.share(real.content), change)
    return reply


def _weight(reply: RecordDict, weighted_by: Sequence[str]) -> float:
    return records.weight_in(records.flatten(reply), weighted_by)[1]


def equal(reals: Sequence[Real], weighted_by: Sequence[str], turn: int) -> list[RecordDict]:
    """Give every site the real reply. Its arrays move a little, or the model would converge."""

    def grown(entry: Entry, values: NDArray[Any]) -> Any:
        return values * 1.1 if entry.kind == "array" and not _is_count(entry, values) else values

    replies = {real: records.share(real.content) for real in reals}
    for each in () if turn else replies.values():
        _change(each, grown)
    return [replies[each] for each in reals]


def different(reals: Sequence[Real], weighted_by: Sequence[str], turn: int) -> list[RecordDict]:
    """Give each site other numbers. The mean of a loss or score stays, so that it can improve."""
    replies = [_varied(real, at, turn, turn) for at, real in enumerate(reals)]
    weights = [_weight(each, weighted_by) for each in replies]
    if len({*reals}) > 1 or sum(weights) == 0:
        return replies
    for record, _, key, _ in reals[0].trending:
        mean = np.average([each[record][key] for each in replies], weights=weights)
        for each in replies:
            each[record][key] *= float(reals[0].content[record][key] / mean)
    return replies


def extreme(reals: Sequence[Real], weighted_by: Sequence[str], turn: int) -> list[RecordDict]:
    """Put the first site's metrics so far from the others' that any threshold lies between them.

    Its arrays grow as its weight shrinks, so that the mean still shows their absence. It has the
    good losses and scores, since an app may stop if their mean is good. From three sites on, the
    last is left out here: it replies as a real one would, and so passes a filter on updates.
    """

    def heavy(entry: Entry, values: NDArray[Any]) -> Any:
        if entry.kind == "array":
            return values
        is_score = _trend(entry.key) > 0 and not _is_count(entry, values)
        return values / EXTREME if is_score else values * EXTREME

    varied = reals[:-1] if len(reals) > 2 else reals
    first, *others = replies = [_varied(real, at, turn, 0) for at, real in enumerate(varied)]
    for each in others:
        _change(each, heavy)
    total = sum(_weight(each, weighted_by) for each in others)

    def light(entry: Entry, values: NDArray[Any]) -> Any:
        if entry.kind == "array":
            return values * total if values.dtype.kind == "f" and values.itemsize > 2 else values
        if _is_count(entry, values):
            return np.sign(values)
        return values * max(total / 2, EXTREME) if _trend(entry.key) > 0 else values / EXTREME

    _change(first, light)
    return replies


Vary = Callable[[Sequence[Real], Sequence[str], int], list[RecordDict]]


class Replies:
    """The replies for one run of a ServerApp, or with `as_mean` what a secure job makes of them."""

    def __init__(self, vary: Vary, weighted_by: Sequence[str] = (), as_mean: bool = False) -> None:
        self._vary, self._weighted_by, self._as_mean = vary, weighted_by, as_mean
        self._numbers = Counter[Real]()
        # By turn and real replies: how many replies were made up, and either them or their sum.
        self._sets: dict[object, tuple[int, list[RecordDict], Arrays]] = {}

    def to(self, messages: Sequence[Message], reals: Sequence[Real]) -> list[RecordDict]:
        """Return one reply for each message."""
        self._numbers.update({*reals})
        number = self._numbers[reals[0]]
        mean = Mean(messages, self._weighted_by, is_relative=False)
        if (key := (number % 2, *reals)) not in self._sets:
            made = self._vary(reals, self._weighted_by, number % 2)
            total = _total(mean, made, {}) if self._as_mean else {}
            self._sets[key] = len(made), [] if self._as_mean else made, total
        count, made, total = self._sets[key]
        rest = [*map(Real.following, reals[count:], messages[count:])]
        if self._as_mean:
            replies = mean.replies(_total(mean, rest, total))
        else:
            replies = [*map(records.share, made), *rest]
        for reply, real in zip(replies, reals, strict=True):
            for record, _, name, _ in real.trending:
                reply[record][name] = improving(str(name), reply[record][name], number)
        return replies


def _total(mean: Mean, replies: Sequence[RecordDict], total: Arrays) -> Arrays:
    for each in map(mean.summand, replies):
        total = {name: np.asarray(it + each[name]) for name, it in total.items()} or each
    return total
