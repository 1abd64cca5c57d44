"""Train nodes without a mesh, as a baseline: `python -m shoal.training.solo < runs.json`.

The data, steps, schedule and evaluation are those of a mesh (session.py). runs.json is {name:
settings}, and all runs share one process so that torch is loaded once. Each run trains for `steps`
steps and then evaluates on each source in `evaluate`. With 0 steps it only evaluates, so that the
same code measures a mesh's weights, a baseline and the initial weights.

The output is one JSON line with a result for each name. A result has the keys "loss" (the mean over
the sources), "losses" (by source), "train_loss", "steps", "tokens", "seconds" and "params". A run
with a `prompt` returns {"text": its continuation} instead.

The settings are those of SessionConfig and SoloConfig. An error prints {"error": one line} on
stdout and exits with code 2.
"""

import json
import math
import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.training.errors import TrainingError
from shoal.training.process import limit_threads

if TYPE_CHECKING:
    import torch

    from shoal.training.models.flat_model import FlatModel
    from shoal.training.worker.session import SessionConfig, TrainingSession

PROGRESS_ROUNDS = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class SoloConfig:
    """The settings of a solo run besides SessionConfig."""

    # Initial weights: .safetensors, or raw float32 little-endian values (any other extension).
    # None: new ones from model_seed.
    weights: str | None = None
    model_seed: int = 0
    # Steps to train, in rounds of local_steps, which determine the text of each step.
    steps: int = 0
    local_steps: int = 8
    # Tokens that one step adds to the schedule; None: its own tokens.
    tokens_per_step: int | None = None
    # The sources whose validation data is evaluated; by default `data`.
    evaluate: tuple[str, ...] = ()
    # File for the final weights, in either form.
    save: str | None = None
    # Generate text from this prompt instead.
    prompt: str | None = None
    new_tokens: int = 200
    temperature: float = 0.8


def main() -> int:
    """Read and execute the runs, print one line; returns the exit code."""
    try:
        runs = json.load(sys.stdin)
        if not isinstance(runs, dict) or not all(isinstance(each, dict) for each in runs.values()):
            raise TrainingError(
                "the input must be a JSON object that maps each run's name to its settings"
            )
        result = {name: run(name, values) for name, values in runs.items()}
    except (TrainingError, json.JSONDecodeError) as error:
        print(json.dumps({"error": " ".join(str(error).split())}), flush=True)
        return 2
    print(json.dumps(result), flush=True)
    return 0


def run(name: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Execute one run and return its result; raises TrainingError."""
    limit_threads(values.get("threads", 1))
    from shoal.training.worker.session import SessionConfig, TrainingSession

    own = {field.name for field in fields(SoloConfig)}
    solo = _solo_config({key: value for key, value in values.items() if key in own})
    config = SessionConfig.from_json(
        {key: value for key, value in values.items() if key not in own}
    )
    from shoal.training.models.weights_file import write_weights

    session = TrainingSession(config)
    # Nice values add up, and an earlier run may have set one.
    os.nice(max(0, config.nice - os.nice(0)))
    weights = _first_weights(solo, config, session.model)
    if solo.prompt is not None:
        return {"text": _sample(solo.prompt, solo, config, session, weights)}
    result = _train(name, solo, config, session, weights)
    result.update(_measure(solo, session, weights))
    if solo.save is not None:
        write_weights(Path(solo.save), session.model, weights)
    return {**result, "params": session.parameters}


def _solo_config(values: Mapping[str, Any]) -> SoloConfig:
    evaluate = values.get("evaluate", ())
    if not isinstance(evaluate, (list, tuple)) or not all(isinstance(s, str) for s in evaluate):
        raise TrainingError(
            "the setting `evaluate` must be a list of data sources, like builtin:0/4"
        )
    solo = SoloConfig(**{**values, "evaluate": tuple(evaluate)})
    if solo.steps < 0 or solo.local_steps < 1:
        raise TrainingError("steps must be 0 or more and local_steps 1 or more")
    return solo


def _first_weights(solo: SoloConfig, config: "SessionConfig", model: "FlatModel") -> "torch.Tensor":
    if solo.weights is not None:
        from shoal.training.models.weights_file import read_weights

        return read_weights(Path(solo.weights), model)
    from shoal.training.worker.session import fresh_model

    return fresh_model(config, solo.model_seed).flat


def _train(
    name: str,
    solo: SoloConfig,
    config: "SessionConfig",
    session: "TrainingSession",
    weights: "torch.Tensor",
) -> dict[str, Any]:
    """Train `weights` in place; each round's delta is applied unchanged."""
    import torch

    from shoal.training.worker.session import RoundOrder

    delta = torch.empty_like(weights)
    step_tokens = solo.tokens_per_step or config.batch * config.sequence
    steps, tokens, seconds, loss = 0, 0, 0.0, math.nan
    session.rebase(weights)
    while steps < solo.steps:
        order = RoundOrder(
            round=steps // solo.local_steps + 1,
            steps=min(solo.local_steps, solo.steps - steps),
            tokens_done=steps * step_tokens,
            tokens_per_step=step_tokens,
        )
        report = session.run_round(order, delta, before_step=lambda: None)
        steps, tokens = steps + report.steps, tokens + report.tokens
        seconds, loss = seconds + report.seconds, report.loss
        if order.round % PROGRESS_ROUNDS == 0 or steps == solo.steps:
            print(
                f"{name}: step {steps}/{solo.steps}  loss {loss:.4f}", file=sys.stderr, flush=True
            )
    weights.copy_(session.model.flat)
    return {
        "train_loss": None if math.isnan(loss) else loss,
        "steps": steps,
        "tokens": tokens,
        "seconds": round(seconds, 3),
    }


def _measure(
    solo: SoloConfig, session: "TrainingSession", weights: "torch.Tensor"
) -> dict[str, Any]:
    measured = {
        source: dict(session.evaluate(weights, session.read(source))) for source in solo.evaluate
    } or {"data": dict(session.evaluate(weights))}
    losses = {source: found.pop("loss") for source, found in measured.items()}
    result = {"loss": math.fsum(losses.values()) / len(losses), "losses": losses}
    return {**result, "metrics": measured} if any(measured.values()) else result


def _sample(
    prompt: str,
    solo: SoloConfig,
    config: "SessionConfig",
    session: "TrainingSession",
    weights: "torch.Tensor",
) -> str:
    from shoal.training.lm.generate import sample

    if session.tokenizer is None:
        raise TrainingError("this model does not generate text")
    with session.model.holding(weights):
        return sample(
            session.model,
            session.tokenizer,
            prompt,
            new_tokens=solo.new_tokens,
            temperature=solo.temperature,
            seed=config.seed,
        )


if __name__ == "__main__":
    sys.exit(main())
