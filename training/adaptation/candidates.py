"""The ways in which a site may adapt a shared model. Each gives one ordinary model."""

import math
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np
import torch

from shoal.training.adaptation import output_layer
from shoal.training.adaptation.choice import Candidate, load
from shoal.training.optim.schedule import Schedule
from shoal.training.rounds import RoundOrder
from shoal.training.session import TrainingSession
from shoal.training.tasks.dataset import Dataset
from shoal.training.tasks.model import BuiltinModel

# Data that the model has been trained on gets this share of a run's length, and of its peak rate.
LENGTH_SHARE, RATE_SHARE = 1 / 8, 0.3
WARMUP_SHARE = 0.2
# The refitted output layer learns from mistakes. If the model makes this many in a first sample, it
# has much to learn here, and gets the site's other examples too.
MISTAKES_SHARE, EXAMPLES_MAX = 0.1, 20_000
# How much the logits may change: for a site that differs slightly, and for one with other labels.
DEVIATIONS = (2.0, 8.0)


class Run(NamedTuple):
    """The tokens or examples that one site trains on in a run, and its peak learning rate."""

    length: int
    learning_rate: float
    # Whether the shared model has yet to be trained on most of this site's data.
    is_new_data: bool


def adaptations(session: TrainingSession, shared: Candidate, run: Run) -> Iterator[Candidate]:
    """Yield candidates, the simplest first, each while the session's model has its weights."""
    start = shared
    load(session, shared.weights())
    for number, candidate in enumerate(_with_output_layer(session, shared, run)):
        start = start if number else candidate
        yield candidate
    # A classifier's features fit the examples that they were trained on, and would only overfit.
    if run.is_new_data or start is shared:
        yield from _fine_tuned(session, start, run)


def _with_output_layer(
    session: TrainingSession, shared: Candidate, run: Run
) -> Iterator[Candidate]:
    model, data = session.model, session.data
    if not (isinstance(model, BuiltinModel) and isinstance(data, Dataset)):
        return
    if not output_layer.applies(model, data.train[0]):
        return
    order = np.random.default_rng(0).permutation(len(data.train))[:EXAMPLES_MAX]
    examples, first = [data.train[each] for each in order], math.ceil(LENGTH_SHARE * run.length)
    sample = output_layer.sample_of(model, examples[:first])
    shift = output_layer.rate_shift(sample, output_layer.label_counts(model, data.train))
    mistakes = (sample.logits + shift).argmax(1) != sample.labels
    if examples[first:] and (run.is_new_data or mistakes.float().mean() >= MISTAKES_SHARE):
        sample = sample.joined(output_layer.sample_of(model, examples[first:]))

    def changed(how: str, weight: torch.Tensor | float, bias: torch.Tensor) -> Candidate:
        candidate = Candidate(how, partial(_with_change, model, shared, weight, bias))
        load(session, candidate.weights())
        return candidate

    yield changed("with this site's rates of the labels", 0.0, shift)
    for deviation in DEVIATIONS:
        weight, bias = output_layer.refit(sample._replace(logits=sample.logits + shift), deviation)
        yield changed("with its output layer fitted to this site", weight, bias + shift)


def _with_change(
    model: BuiltinModel, shared: Candidate, weight: torch.Tensor | float, bias: torch.Tensor
) -> torch.Tensor:
    weights, layer = shared.weights(), model.output_layer
    for tensor, change in ((layer.weight, weight), (layer.bias, bias)):
        # The model's tensors are views of its flat vector.
        weights[tensor.storage_offset() :][: tensor.numel()].view(tensor.shape).add_(change)
    return weights


def _fine_tuned(session: TrainingSession, start: Candidate, run: Run) -> Iterator[Candidate]:
    """Train on, and also offer the mean with the start, which forgets less (WiSE-FT).

    Source: Wortsman et al., 2022, arXiv:2109.01903.
    """
    length, rate = run.length, run.learning_rate
    if not run.is_new_data:
        length, rate = math.ceil(LENGTH_SHARE * length), RATE_SHARE * rate
    load(session, start.weights())
    order = RoundOrder(
        round=1,
        steps=math.ceil(length / session.step_tokens),
        tokens_done=0,
        tokens_per_step=session.step_tokens,
        schedule=Schedule(
            learning_rate=rate,
            warmup_tokens=int(WARMUP_SHARE * length),
            schedule_tokens=length,
            last_share=0.0,
        ),
    )
    session.run_round(order, torch.empty(session.parameters), lambda: None)
    tuned = session.model.flat.detach().to("cpu", copy=True)
    halfway = Candidate(
        "averaged with a copy that is fine-tuned on this site's data",
        lambda: start.weights().lerp_(tuned, 0.5),
    )
    load(session, halfway.weights())
    yield halfway
    load(session, tuned)
    yield Candidate("fine-tuned on this site's data", tuned.clone)
