"""Change Flower's own loops for a trial, so that they reach their last round, and soon."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from flwr.app import MetricRecord
from flwr.server import Server
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp.strategy import Strategy

from shoal.client.flower.made_up import improving

# The initial model and a trained one show whether a central evaluation works.
EVALUATIONS = 2


def _stand_in(evaluate: Callable[..., Any]) -> Callable[..., Any]:
    """Return an `evaluate_fn` of either API that soon makes up its results."""
    results: list[Any] = []

    def stand_in(number: int, *arguments: Any) -> Any:
        if len(results) < EVALUATIONS:
            if (result := evaluate(number, *arguments)) is None:
                return None
            results.append(result)
        loss, metrics = results[0] if isinstance(results[0], tuple) else (None, results[0])
        metrics = {name: improving(name, each, number + 1) for name, each in metrics.items()}
        if isinstance(results[0], tuple):
            return improving("loss", loss, number + 1), metrics
        return MetricRecord(metrics)

    return stand_in


class _OlderStrategy:
    """A strategy as Flower's loop sees it. It may itself call `evaluate_fn` to judge a reply."""

    def __init__(self, strategy: Any) -> None:
        self._strategy, self._stand_in = strategy, _stand_in(strategy.evaluate_fn)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._strategy, name)

    def evaluate(self, *arguments: Any, **options: Any) -> Any:
        with patch.object(self._strategy, "evaluate_fn", self._stand_in):
            return self._strategy.evaluate(*arguments, **options)


@contextmanager
def shortcuts(rounds_max: int, evaluates: bool, at_end: Callable[[], None]) -> Iterator[None]:
    """Ignore `should_stop` if the last round is in reach, and call `at_end` after a loop.

    Unless `evaluates`, most results of the central evaluation are made up.
    """
    start, fit, work = Strategy.start, Server.fit, DefaultWorkflow.__call__

    def new_start(*arguments: Any, **options: Any) -> Any:
        call = inspect.signature(start).bind(*arguments, **options)
        call.apply_defaults()
        given = call.arguments
        if given["evaluate_fn"] and not evaluates:
            given["evaluate_fn"] = _stand_in(given["evaluate_fn"])
        if (stop := given.get("should_stop")) and given["num_rounds"] <= rounds_max:
            given["should_stop"] = lambda *facts: stop(*facts) and False
        result = start(*call.args, **call.kwargs)
        at_end()
        return result

    def older(owner: Any) -> Any:
        is_skipped = getattr(owner.strategy, "evaluate_fn", None) and not evaluates
        strategy = _OlderStrategy(owner.strategy) if is_skipped else owner.strategy
        return patch.object(owner, "strategy", strategy)

    def new_fit(server: Any, *arguments: Any, **options: Any) -> Any:
        with older(server):
            result = fit(server, *arguments, **options)
        at_end()
        return result

    def new_work(workflow: Any, grid: Any, context: Any) -> None:
        with older(context):
            work(workflow, grid, context)
        at_end()

    with (
        patch.object(Strategy, "start", new_start),
        patch.object(Server, "fit", new_fit),
        patch.object(DefaultWorkflow, "__call__", new_work),
    ):
        yield
