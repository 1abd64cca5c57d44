"""Find out, before a job starts, whether an app works without a server and with only the mean.

No list of strategies could cover an app's own. The proposer therefore runs the ServerApp a few
times, with one real reply of its own ClientApp standing in for all sites, and sends nothing:

- If its model changes with its random numbers, it adds noise that every site could subtract.
- If it does the same with different replies as with their weighted mean, the mean is all it needs.
  They differ first moderately, and then so far that any threshold lies between two of them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any

import numpy as np
from flwr.app import Message, MessageType, RecordDict
from flwr.common import MessageTypeLegacy
from numpy.typing import NDArray

from shoal.client.array_files import Arrays
from shoal.client.flower import records
from shoal.client.flower.app import App, seed_arrays
from shoal.client.flower.errors import Unsupported
from shoal.client.flower.means import Mean, reads_each_site
from shoal.client.flower.private import covered
from shoal.client.flower.records import USUAL_WEIGHTS, Entry
from shoal.client.flower.serving import ServerRun, category_of
from shoal.client.opacus import recorder

# The trial ends after this many sets of messages, which is five rounds with evaluation.
STEPS_MAX = 10
# The mean gives the same result if it explains all but this share of what different replies change.
UNEXPLAINED_MAX, ROUNDING = 0.01, 1e-5
MODEL = "model"
# How much smaller and larger than the real ones the extreme replies are.
EXTREME = 10_000
# Turns the number of a step, its messages, and one real reply for each into the replies to give.
Vary = Callable[[int, Sequence[Message], list[RecordDict]], list[RecordDict]]


class _Enough(BaseException):
    """Ends a ServerApp."""


class _Trial:
    def __init__(self, app: App, sites: int, place: int, seed: int, is_private: bool) -> None:
        self.recorder = recorder() if is_private else None
        self._app, self._sites, self._seed = app, sites, seed
        self._context = app.client_context(place, sites)
        self._real: dict[str, RecordDict | None] = {}
        self.samples = self.asks_for_weights = self.asks_sites_apart = False
        self.parameters = 0

    def observe(self, vary: Vary) -> dict[str, NDArray[Any]]:
        """Return all that the ServerApp sends and concludes, by names that say what it is."""
        seen: dict[str, NDArray[Any]] = {}
        steps = iter(range(STEPS_MAX))

        def answer(messages: Sequence[Message]) -> Sequence[RecordDict | None]:
            if (step := next(steps, None)) is None:
                raise _Enough
            for at, message in enumerate(messages):
                # Equal models need to be in memory only once.
                if at == 0 or message.content is not messages[0].content:
                    seen.update(_contents(f"{step} {at}", message.content))
            replies = [*map(self._reply, messages)]
            if category_of(messages[0]) == MessageTypeLegacy.GET_PARAMETERS and step == 0:
                self.asks_for_weights = True
                return replies
            self.samples |= len(messages) < self._sites
            self.asks_sites_apart |= reads_each_site(messages, self._sites)
            return replies if None in replies else vary(step, messages, replies)

        run = ServerRun(self._app, self._sites, self._seed, answer)
        with suppress(_Enough):
            run.serve()
        model = {f"{MODEL} {key}": records.values_of(it) for key, it in run.model().items()}
        self.parameters = sum(each.size for each in model.values())
        for (category, number), metrics in run.client_metrics().items():
            seen |= {f"{category} {number} {key}": _numbers(it) for key, it in metrics.items()}
        return seen | model

    def _reply(self, message: Message) -> RecordDict | None:
        kind = f"{message.metadata.message_type} {sorted(message.content)}"
        if kind not in self._real:
            self._real[kind] = self._real_reply(message)
        return None if (real := self._real[kind]) is None else records.copy(real)

    def _real_reply(self, message: Message) -> RecordDict | None:
        answer, category = partial(self._app.answer, message, self._context), category_of(message)
        if category == MessageType.TRAIN:
            return answer() if self.recorder is None else covered(answer())
        with suppress(Exception):
            if self.recorder is None or category == MessageTypeLegacy.GET_PARAMETERS:
                return answer()
        return None

    def weights(self) -> Iterator[Sequence[str]]:
        """Yield the metrics by which a strategy might weight the replies, the usual ones first."""
        replies = (records.flatten(each) for each in self._real.values() if each is not None)
        scalars = (entry for each in replies for entry, _ in records.scalars_in(each))
        keys = {str(entry.key) for entry in scalars if entry.kind == "metric"}
        yield from (USUAL_WEIGHTS, ())
        yield from ([key] for key in sorted(keys - {*USUAL_WEIGHTS}))


def _contents(where: str, content: RecordDict) -> Iterator[tuple[str, NDArray[Any]]]:
    for key, each in records.arrays_in(content):
        yield f"{MODEL} {where} {key}", records.values_of(each)
    for name, record in (*content.config_records.items(), *content.metric_records.items()):
        yield from ((f"{where} {name} {key}", _numbers(each)) for key, each in record.items())


def _numbers(value: Any) -> NDArray[Any]:
    try:
        return np.asarray(value, np.float64)
    except (TypeError, ValueError):
        return np.frombuffer(repr(value).encode(), np.uint8)


def _as_they_are(step: int, messages: object, replies: list[RecordDict]) -> list[RecordDict]:
    return replies


def _with_other_seed(step: int, messages: object, replies: list[RecordDict]) -> list[RecordDict]:
    seed_arrays(2**40 + step)
    return replies


def _changed(reply: RecordDict, change: Callable[[Entry, NDArray[Any]], Any]) -> None:
    """Change each number of a reply. Bytes stay, since they may be a file."""
    for name, values in records.flatten(reply).items():
        if values.size and values.itemsize > 1:
            entry = Entry.named(name)
            rebuilt = records.rebuild({name: np.asarray(change(entry, values), values.dtype)})
            reply[entry.record][entry.key] = rebuilt[entry.record][entry.key]


def _is_count(entry: Entry, values: NDArray[Any]) -> bool:
    return values.dtype.kind != "f" or (entry.kind != "array" and bool(np.all(values % 1 == 0)))


def _different(step: int, messages: object, replies: list[RecordDict]) -> list[RecordDict]:
    """Give each site other numbers of the same sign."""

    def change(at: int, rng: np.random.Generator, entry: Entry, values: NDArray[Any]) -> Any:
        if _is_count(entry, values):
            return values * (1 + at * rng.integers(1, 5))
        size, typical = (at + 1) * rng.random(values.shape), float(np.abs(values).mean()) or 1.0
        return values * (1 + size) + np.copysign(0.1 * typical * size, values)

    for at, reply in enumerate(replies):
        _changed(reply, partial(change, at, np.random.default_rng([step, at])))
    return replies


def _extreme(
    weighted_by: Sequence[str], step: int, messages: object, replies: list[RecordDict]
) -> list[RecordDict]:
    """Make the first site's metrics tiny and the others' huge, so that a filter tells them apart.

    The first site's arrays grow as its weight shrinks, so that the mean still shows their absence.
    """

    def huge(entry: Entry, values: NDArray[Any]) -> Any:
        return values if entry.kind == "array" else values * EXTREME

    first, *others = _different(step, messages, replies)
    for each in others:
        _changed(each, huge)
    total = sum(records.weight_in(records.flatten(each), weighted_by)[1] for each in others)

    def tiny(entry: Entry, values: NDArray[Any]) -> Any:
        if entry.kind != "array":
            return np.sign(values) if _is_count(entry, values) else values / EXTREME
        return values * total if values.dtype.kind == "f" and values.itemsize > 2 else values

    _changed(first, tiny)
    return replies


def _mean(
    vary: Vary,
    weighted_by: Sequence[str],
    step: int,
    messages: Sequence[Message],
    replies: list[RecordDict],
) -> list[RecordDict]:
    mean = Mean(messages, weighted_by)
    first, *others = map(mean.summand, vary(step, messages, replies))
    total = {
        name: np.asarray(it + sum(each[name] for each in others)) for name, it in first.items()
    }
    return mean.replies(total)


def _distance(first: NDArray[Any] | None, second: NDArray[Any] | None) -> float:
    if first is None or second is None or first.shape != second.shape:
        return np.inf
    values = (
        np.nan_to_num(each.astype(np.float64), posinf=0, neginf=0) for each in (first, second)
    )
    return float(np.linalg.norm(np.subtract(*values)))


def _is_explained(by_mean: Arrays, different: Arrays, equal: Arrays, ignored: set[str]) -> bool:
    def allowed(name: str) -> float:
        change = _distance(different[name], equal.get(name))
        size = _distance(different[name], np.zeros_like(different[name]))
        return ROUNDING * size + (UNEXPLAINED_MAX * change if change < np.inf else 0)

    return by_mean.keys() == different.keys() and all(
        _distance(by_mean[name], different[name]) <= allowed(name)
        for name in different.keys() - ignored
    )


def _weights_of_mean(trial: _Trial, equal: Arrays, ignored: set[str]) -> Sequence[str] | None:
    """Return the metrics that weight the mean, or None if the ServerApp needs more than that."""
    observe = cache(trial.observe)

    def is_enough(keys: Sequence[str], vary: Vary) -> bool:
        different = observe(vary)
        return _is_explained(trial.observe(partial(_mean, vary, keys)), different, equal, ignored)

    for keys in trial.weights():
        # A strategy that fails on changed numbers, or on their mean, reads more than the mean.
        with suppress(Exception, Unsupported):
            if is_enough(keys, _different) and is_enough(keys, partial(_extreme, keys)):
                return keys
    return None


def try_app(
    app: App, *, sites: int, place: int, seed: int, wants_mean: bool, is_private: bool
) -> dict[str, Any]:
    """Return what a proposal says about an app; raises Unsupported, or whatever the app does."""
    logging.getLogger("flwr").disabled = True
    trial = _Trial(app, sites, place, seed, is_private)
    equal = trial.observe(_as_they_are)
    again, parameters = trial.observe(_with_other_seed), trial.parameters
    # Times and random settings differ from run to run, and do no harm.
    varying = {name for name, each in equal.items() if _distance(each, again.get(name))}
    if any(name.startswith(f"{MODEL} 0 ") for name in varying):
        raise Unsupported(
            "the ServerApp builds another initial model in each run, but all sites must build the "
            "same; seed the generator that it draws from"
        )
    if any(name.startswith(MODEL) for name in varying):
        raise Unsupported(
            "the ServerApp adds random numbers to the model, as server-side differential privacy "
            "does. Without a server, every site would know them; add the noise in the ClientApp"
        )
    may_mean = wants_mean and not trial.asks_sites_apart
    weighted_by = _weights_of_mean(trial, equal, varying) if may_mean else None
    rounds = app.run_config.get("num-server-rounds")
    return {
        "run_config": app.overrides,
        "rounds": rounds if isinstance(rounds, int) else 0,
        "parameters": parameters,
        "weighted_by": weighted_by,
        "steps": trial.recorder and trial.recorder.report()["steps"],
        "samples": trial.samples,
        "asks_for_weights": trial.asks_for_weights,
    }
