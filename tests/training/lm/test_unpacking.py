"""Packed documents never influence each other, whichever way a model has to be told so."""

import numpy as np
import pytest
import torch
from torch.nn import functional

from shoal.training.lm.build import build_model
from shoal.training.lm.encoding import FIRST, TARGET
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.packing import Window, packed_windows
from shoal.training.lm.unpacking import PADDING_SHARE, unpacked
from shoal.training.models.config import IGNORE_INDEX
from tests.architectures.tiny import VARIED, tiny_config


def model_of(name, **changes):
    model = LanguageModel(build_model(tiny_config(name) | changes, 0))
    model.module.eval()
    return model


def conversations(lengths, sequence):
    """Return documents whose last two tokens are targets, and one sequence that holds them all."""
    draw = np.random.default_rng(0)
    documents = [np.append([7, 8], draw.integers(9, 300, length - 2)) for length in lengths]
    marks = [mark for length in lengths for mark in (FIRST, *[0] * (length - 3), TARGET, TARGET)]
    ends = np.cumsum(lengths).tolist()
    row = [Window(end - length, end) for end, length in zip(ends, lengths, strict=True)]
    batch = packed_windows(np.concatenate(documents), np.array(marks, np.uint8), [row], sequence)
    return documents, batch


def gradient_of(model, loss):
    model.gradient.zero_()
    loss.backward()
    return model.gradient.clone()


@pytest.mark.parametrize("name", VARIED["causal"].split())
@pytest.mark.slow
def test_loss_and_gradient_are_those_of_the_documents_alone(name):
    model, (documents, batch) = model_of(name), conversations([6, 20, 5, 7], 48)
    alone = []
    for tokens in map(torch.from_numpy, documents):
        logits = model.module(input_ids=tokens[None], **model.no_cache).logits[0]
        alone.append(functional.cross_entropy(logits[-3:-1], tokens[-2:]))
    expected, found = torch.stack(alone).mean(), model.loss(batch)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    torch.testing.assert_close(
        gradient_of(model, found), gradient_of(model, expected), rtol=1e-3, atol=1e-5
    )


@pytest.mark.parametrize("name", ["biogpt", "falcon", "granitemoehybrid", "opt"])
def test_a_model_that_derives_no_mask_gets_one_and_needs_one_pass(name):
    changes = {"layer_types": ["full_attention"] * 2} if name == "granitemoehybrid" else {}
    model, (_, batch) = model_of(name, **changes), conversations([6, 20, 5, 7], 48)
    model.derives_mask = False
    assert model.separates
    passes = []
    model.module.register_forward_pre_hook(lambda *_: passes.append(1))
    shared = model.loss(batch)
    # A GPU does not share prefixes.
    model.shares_prefixes = False
    torch.testing.assert_close(model.loss(batch), shared, rtol=0, atol=1e-5)
    assert len(passes) == 2


def test_unpacking_keeps_every_target_and_bounds_the_padding():
    lengths = [400, *np.random.default_rng(1).integers(4, 60, 50).tolist()]
    _, batch = conversations(lengths, sum(lengths))
    passes = unpacked(batch)
    assert 1 < len(passes) < 8
    assert sum(each.input_ids.numel() for each in passes) <= (1 + PADDING_SHARE) * sum(lengths)
    found = torch.cat([each.indices[each.labels != IGNORE_INDEX] for each in passes])
    assert sorted(found.tolist()) == batch.indices[batch.labels != IGNORE_INDEX].tolist()


def test_an_unpacked_batch_without_an_answer_has_no_loss():
    _, batch = conversations([6, 9], 16)
    batch = batch._replace(labels=torch.full_like(batch.labels, IGNORE_INDEX))
    assert model_of("bloom").loss(batch).item() == 0
