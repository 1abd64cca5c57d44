"""Find out, before a job starts, whether an app works without a server and with only the mean.

No list of strategies could cover an app's own. The proposer therefore runs the whole ServerApp a
few times, with replies that it makes up from a real one, and sends nothing:

- If its model changes with its random numbers, it adds noise that every site could subtract.
- If it does the same with different replies as with their weighted mean, the mean is all it needs.
  They differ first moderately, and then so far that any threshold lies between two of them.

Both hold only for the steps, or sets of messages, that all of these runs have reached. The proposal
has their number, and site_run.py keeps the job to it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from flwr.app import Message, MessageType, RecordDict
from flwr.common import MessageTypeLegacy

from shoal.client.flower import made_up, records
from shoal.client.flower.app import App
from shoal.client.flower.errors import Unsupported
from shoal.client.flower.made_up import Real, Replies
from shoal.client.flower.means import reads_each_site
from shoal.client.flower.observed import MODEL, Observed
from shoal.client.flower.private import covered
from shoal.client.flower.records import USUAL_WEIGHTS
from shoal.client.flower.serving import ServerRun, category_of
from shoal.client.flower.shortcuts import shortcuts
from shoal.client.opacus import recorder

# A ServerApp that does not end is stopped after this many rounds, unless its run config has more.
ROUNDS_MAX = 500
# Beside training and evaluation, a round may have other steps. A loop may also never train.
STEPS_PER_ROUND_MAX = 4
# Most that is wrong shows in these steps. A later failure may be due to the made-up replies.
FIRST_STEPS = 10


class _Enough(BaseException):
    """Ends a ServerApp."""


class _Trial:
    def __init__(self, app: App, sites: int, place: int, seed: int, is_private: bool) -> None:
        self.recorder = recorder() if is_private else None
        self._app, self._sites, self._seed = app, sites, seed
        self._context = app.client_context(place, sites)
        self._real: dict[str, Real | None] = {}
        self.samples = self.asks_for_weights = self.asks_sites_apart = self.evaluates = False
        self.parameters = 0
        named = (it for key, it in app.run_config.items() if "rounds" in key.lower())
        self.rounds_named = max((each for each in named if isinstance(each, int)), default=0)
        self._rounds_max = max(ROUNDS_MAX, self.rounds_named)
        self.steps_max = STEPS_PER_ROUND_MAX * self._rounds_max + 1

    def observe(self, replies: Replies, steps: int, reseeds: bool = False) -> Observed:
        """Run the ServerApp to its end, or for that many steps."""
        seen = Observed()

        def cover() -> None:
            seen.covered = seen.steps

        def answer(messages: Sequence[Message]) -> Sequence[RecordDict | None]:
            cover()
            seen.add_messages(messages)
            seen.rounds += category_of(messages[0]) == MessageType.TRAIN
            if seen.steps == steps or seen.rounds > self._rounds_max:
                raise _Enough
            found = self._answer(messages, replies, is_first=seen.steps == 0)
            seen.steps += 1
            if reseeds:
                self._app.reseed_server(2**40 + seen.steps)
            return found

        run = ServerRun(self._app, self._sites, self._seed, answer)
        try:
            with suppress(_Enough), shortcuts(self._rounds_max, self.evaluates, cover):
                run.serve()
                cover()
                seen.has_ended = True
        except Exception as error:
            seen.failure = error
        model = run.model()
        self.parameters = sum(records.values_of(each).size for each in model.values())
        seen.add_model("last", model.items())
        for (category, number), metrics in run.client_metrics().items():
            seen.add_values(f"{category} {number}", metrics)
        return seen

    def _answer(
        self, messages: Sequence[Message], replies: Replies, is_first: bool
    ) -> Sequence[RecordDict | None]:
        reals = [*map(self._reply, messages)]
        if is_first and category_of(messages[0]) == MessageTypeLegacy.GET_PARAMETERS:
            self.asks_for_weights = True
        else:
            self.samples |= len(messages) < self._sites
            self.asks_sites_apart |= reads_each_site(messages, self._sites)
            if None not in reals:
                return replies.to(messages, [*filter(None, reals)])
        return [None if each is None else records.share(each.content) for each in reals]

    def _reply(self, message: Message) -> Real | None:
        kind = f"{message.metadata.message_type} {sorted(message.content)}"
        if kind not in self._real:
            content = self._real_reply(message)
            self._real[kind] = None if content is None else Real(message, records.copy(content))
        return self._real[kind]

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
        replies = (records.flatten(each.content) for each in filter(None, self._real.values()))
        scalars = (entry for each in replies for entry, _ in records.scalars_in(each))
        keys = {str(entry.key) for entry in scalars if entry.kind == "metric"}
        yield from (USUAL_WEIGHTS, ())
        yield from ([key] for key in sorted(keys - {*USUAL_WEIGHTS}))


def _first_run(trial: _Trial) -> Observed:
    run = trial.observe(Replies(made_up.equal), trial.steps_max)
    if run.failure is not None and run.steps:
        # The app may need what its central evaluation does, such as saving the best model.
        trial.evaluates = True
        run = trial.observe(Replies(made_up.equal), trial.steps_max)
    if run.failure is not None and run.steps <= FIRST_STEPS:
        raise run.failure
    return run


def _mean_holds(
    trial: _Trial, keys: Sequence[str], equal: Observed, ignored: set[str], steps: int
) -> int | None:
    """Return for how many of these steps a mean was enough, or None if it was not in one."""
    for vary in (made_up.different, made_up.extreme):
        run = trial.observe(Replies(vary, keys), steps)
        # A strategy that fails on changed numbers, or on their mean, reads more than the mean.
        if run.failure is not None and run.steps <= FIRST_STEPS:
            return None
        by_mean = trial.observe(Replies(vary, keys, as_mean=True), steps)
        if not run.is_explained(by_mean, equal, ignored):
            return None
        steps = min(run.covered, by_mean.covered)
    return steps


def _weights_of_mean(
    trial: _Trial, equal: Observed, ignored: set[str]
) -> tuple[Sequence[str] | None, int]:
    """Return the metrics that weight the mean, or None if it is not enough, and the steps tried."""
    for keys in trial.weights():
        holds = partial(_mean_holds, trial, keys, equal, ignored)
        with suppress(Exception, Unsupported):
            # A short run rules out the wrong weights.
            if equal.steps > 2 * FIRST_STEPS and holds(FIRST_STEPS) is None:
                continue
            if (steps := holds(equal.covered)) is not None and not trial.asks_sites_apart:
                return keys, steps
    return None, equal.covered


def try_app(
    app: App, *, sites: int, place: int, seed: int, wants_mean: bool, is_private: bool
) -> dict[str, Any]:
    """Return what a proposal says about an app; raises Unsupported, or whatever the app does."""
    logging.getLogger("flwr").disabled = True
    trial = _Trial(app, sites, place, seed, is_private)
    equal, parameters = _first_run(trial), trial.parameters
    # Times and random settings differ from run to run, and do no harm.
    varying = equal.differences(trial.observe(Replies(made_up.equal), equal.steps, reseeds=True))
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
    weighted_by, steps = None, equal.covered
    if wants_mean and not trial.asks_sites_apart:
        weighted_by, steps = _weights_of_mean(trial, equal, varying)
    rounds = app.run_config.get("num-server-rounds")
    return {
        "run_config": app.overrides,
        "rounds": rounds if isinstance(rounds, int) else 0,
        "parameters": parameters,
        "weighted_by": weighted_by,
        "tried_steps": steps,
        "has_ended": equal.has_ended
        and steps == equal.steps
        and equal.rounds >= trial.rounds_named,
        "steps": trial.recorder and trial.recorder.report()["steps"],
        "samples": trial.samples,
        "asks_for_weights": trial.asks_for_weights,
    }
