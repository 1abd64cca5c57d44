"""Trial steps before a mesh is created, to reject unsuitable models and to time DP-SGD."""

import time
from dataclasses import replace
from typing import cast

import numpy as np
import torch

from shoal.training.data.examples import Example
from shoal.training.errors import TrainingError
from shoal.training.lm.corpus import Corpus, Source
from shoal.training.lm.corpus_activations import remembering
from shoal.training.lm.encoding import FIRST, LEARNED
from shoal.training.lm.lower_layers import LowerLayers
from shoal.training.models.flat_model import FlatModel
from shoal.training.privacy.record_gradients import record_gradients
from shoal.training.user.task_workload import Examples

# Tokens needed to detect whether a model sees later ones.
SHORT = 8
# The tokens and the repetitions of a timed step. The shortest time counts.
TIMED_TOKENS = 64
TIMED = 2
TIMED_RECORDS = 4
# Tolerated difference between equal logits from two computations, relative to the largest.
ROUNDING = 1e-5


def require_learning(model: FlatModel, sequence: int) -> None:
    """Raise TrainingError unless the model returns a loss and a gradient for `sequence` tokens,
    and, if it is causal, cannot see the token that it predicts.

    The weights are preserved.
    """
    name = type(model.module).__name__
    generator = torch.Generator().manual_seed(0)
    # Skip the first tokens, which are often special ones that some models mask.
    first = min(16, model.vocabulary_size // 2)
    window = torch.randint(
        first, model.vocabulary_size, (1, sequence + 1), generator=generator, dtype=torch.int64
    )
    weights = model.flat.clone()
    try:
        if model.mask_token is None:
            _require_causal(model, window[:, :SHORT], name)
        loss = model.loss(window, np.random.default_rng(0))
        loss.backward()  # type: ignore[no-untyped-call]
    except TrainingError:
        raise
    except Exception as error:  # Any exception of the model's code.
        why = " ".join(str(error).split())[:300]
        raise TrainingError(
            f"{name} failed a trial training step on {sequence} tokens: {why}"
        ) from None
    finally:
        model.gradient.zero_()
        model.flat.copy_(weights)
    if not bool(torch.isfinite(loss)):
        raise TrainingError(f"{name} has an initial loss of {float(loss)}; check its weights")


def seconds_a_record(model: FlatModel, source: Source, sequence: int) -> float:
    """Return the CPU time of one per-record gradient. Raises TrainingError if it is unsupported.

    The input is synthetic, because the parameters that are derived from this time are public.
    """
    tokens = min(sequence, TIMED_TOKENS)
    if isinstance(source, Corpus):
        marks = np.tile(np.array([FIRST, *[LEARNED] * tokens], np.uint8), TIMED_RECORDS)
        text = np.zeros(len(marks), source.train.dtype)
        owners = np.arange(TIMED_RECORDS, dtype=np.uint64)
        source = Corpus("a trial", text, text, marks=(marks, marks), owners=owners)
        if (lower := LowerLayers.of(model)) is not None:
            source = remembering(
                source, lower, sequence=tokens, at_once=TIMED_RECORDS, directory=None
            )
    else:
        assert isinstance(source, Examples)
        example = cast(list[Example], source.train)[0]._replace(record="")
        if isinstance(example.inputs, str):
            example = example._replace(inputs="a " * tokens)
        source = replace(source, train=[example] * TIMED_RECORDS)
    gradients = record_gradients(model, source, 1.0, sequence=tokens)
    groups = [*gradients.groups(np.arange(TIMED_RECORDS))]

    def seconds() -> float:
        began = time.process_time()
        for group in groups:
            gradients.add(group)
        return time.process_time() - began

    try:
        return min(seconds() for _ in range(TIMED)) / TIMED_RECORDS
    finally:
        model.gradient.zero_()


def _require_causal(model: FlatModel, window: torch.Tensor, name: str) -> None:
    other = window.clone()
    other[:, -1] = window[:, 0]
    model.module.eval()
    try:
        with torch.no_grad():
            both = [
                model.module(input_ids=tokens.to(model.device)).logits[:, :-1].float()
                for tokens in (window, other)
            ]
    finally:
        model.module.train()
    if float((both[0] - both[1]).abs().max()) > ROUNDING * float(both[0].abs().max()):
        raise TrainingError(
            f"{name} attends to future tokens, so it cannot be trained as a causal language model"
        )
