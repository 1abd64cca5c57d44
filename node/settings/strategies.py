"""Find the installed class of a mesh's strategy, and check a user's class. Raises UserError.

No code travels between members. Importing a name from a genesis would let a stranger choose what
to import, so `module:Class` is accepted only if this node's operator has given the same name.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pkgutil import resolve_name
from typing import Any

import numpy as np

from shoal.aggregation.strategies import determinism
from shoal.aggregation.strategies.built_in import BUILT_IN
from shoal.aggregation.strategies.strategy import Strategy, Values, require_range
from shoal.aggregation.strategies.trimmed_mean import FirstTrimmedMean, TrimmedMean
from shoal.node.common.errors import UserError
from shoal.recipe.recipe import Recipe

STATES_MAX = 8
CHECK_TIMEOUT_S = 120
NEEDS_UPDATES = (
    "the strategy {} needs each member's update, which secure aggregation hides; choose one that "
    "needs only their sum, such as fedavg, fedprox, fedadam or diloco"
)
DEPENDS_ON_CPU = (
    "its result depends on the CPU or on the process, so members on different machines may not "
    "agree on a checkpoint; use element-wise arithmetic instead of matrix products, `exp`, `log` "
    "and `**`"
)


class NotAllowed(Strategy):
    """Stands in for a user's strategy wherever no round is computed."""

    def aggregate(self, updates: Values, weights: Values) -> Values:
        return self.step(updates, {}, 0)

    def step(self, update: Values, state: Mapping[str, Values], round: int) -> Values:
        raise UserError("this mesh has a strategy of its own, which has not been imported")


@contextmanager
def _errors_named(name: str) -> Iterator[None]:
    try:
        yield
    except ImportError as error:
        raise UserError(
            f'the strategy "{name}" cannot be imported ({error}); install its package, or put its '
            "directory on PYTHONPATH"
        ) from None
    except Exception as error:  # A user's class may raise anything.
        kind = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
        raise UserError(f'the strategy "{name}" cannot be used: {kind}{error!s:.300}') from None


def build_strategy(name: str, options: Mapping[str, Any]) -> Strategy:
    """Create a strategy whose name comes from the local user, or is built in."""
    with _errors_named(name):
        found = BUILT_IN.get(name) or resolve_name(name)
        if not any(callable(getattr(found, each, None)) for each in ("aggregate", "step")):
            raise ValueError("it must be a class with the method `aggregate` or `step`")
        if not issubclass(found, Strategy):
            found = type(found.__name__, (found, Strategy), {})
        strategy: Strategy = found(**options)
        names = strategy.state
        if isinstance(names, str) or not all(n.isidentifier() and n.isascii() for n in names):
            raise ValueError('`state` must be a tuple of names, such as ("velocity",)')
        if not len(names) == len({*names}) <= STATES_MAX:
            raise ValueError(f"`state` must have at most {STATES_MAX} different names")
        require_range("proximal_mu", strategy.proximal_mu, 0, 1e6)
        require_range("min_updates", strategy.min_updates, 1, 1025)
        return strategy


def installed_strategy(recipe: Recipe, allowed: str | None) -> Strategy:
    """Return the strategy of a mesh with exact rounds. `allowed` is the operator's consent."""
    name = recipe.strategy
    if name not in (*BUILT_IN, allowed):
        raise UserError(
            f'this mesh uses the strategy "{name}", which Shoal imports only with your consent; if '
            f'you trust it, set strategy = "{name}" under [train] in node.toml, or pass that name '
            "as --strategy"
        )
    strategy = build_strategy(name, recipe.strategy_options)
    if type(strategy) is TrimmedMean and not recipe.exact_arithmetic.always_trims:
        return FirstTrimmedMean(strategy.beta)
    if name not in BUILT_IN and fingerprint(name, strategy) != recipe.strategy_fingerprint:
        raise UserError(
            f'the strategy "{name}" gives other results here than where the mesh was created; '
            f"install the same version, and run `shoal strategies {name}`"
        )
    return strategy


def fingerprint(name: str, strategy: Strategy) -> str:
    """Return the fingerprint of a strategy, unless it is not deterministic even on this machine."""
    with _errors_named(name):
        if problem := determinism.problem_of(strategy):
            raise ValueError(problem)
        return determinism.fingerprint(strategy)


def depends_on_cpu(name: str, options: Mapping[str, Any]) -> bool:
    """Whether a strategy gives other results in a process that acts like an older CPU."""
    here = determinism.digest_of(determinism.results(build_strategy(name, options)))
    features = np.show_config("dicts").get("SIMD Extensions", {}).get("found", ())
    environment = {
        "NPY_DISABLE_CPU_FEATURES": " ".join(features),
        "OPENBLAS_CORETYPE": "Nehalem" if os.uname().machine == "x86_64" else "ARMV8",
        "ATEN_CPU_CAPABILITY": "default",
        "PYTHONHASHSEED": "1",
        "PYTHONPATH": os.pathsep.join(each or os.curdir for each in sys.path),
    }
    command = [sys.executable, "-m", __name__, name, json.dumps(dict(options))]
    other = subprocess.run(
        command, env=os.environ | environment, capture_output=True, timeout=CHECK_TIMEOUT_S
    )
    if other.returncode:
        raise UserError(
            f'the strategy "{name}" cannot be used in a new process, so no node could run it; '
            "define it in a module of its own"
        )
    return other.stdout.split()[-1].decode() != here


if __name__ == "__main__":
    _strategy = build_strategy(sys.argv[1], json.loads(sys.argv[2]))
    print("\n" + determinism.digest_of(determinism.results(_strategy)))
