"""A training step asks its device for nothing, so that a GPU always has work queued.

It runs on torch's meta device, which has no values to give.
"""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from shoal.training.lm.build import build_model, outline
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.packing import Packed
from tests.training.worker_process import TINY_MODEL

META = torch.device("meta")
TOKENS = torch.arange(34).reshape(2, 17)
# The second sequence has two documents.
POSITIONS = torch.stack((torch.arange(16), torch.arange(16) % 9))


class NoWaiting(TorchDispatchMode):
    """Refuses copies that wait until they have arrived."""

    copies = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func is torch.ops.aten._to_copy.default and args[0].device != kwargs.get("device", META):
            assert kwargs.get("non_blocking"), "a copy waits"
            self.copies += 1
        return func(*args, **kwargs)


@pytest.mark.parametrize("packed", [False, True])
@pytest.mark.parametrize("chunks_loss", [False, True])
def test_a_step_waits_for_nothing(packed, chunks_loss, monkeypatch):
    monkeypatch.setattr("shoal.training.lm.output_loss.AT_ONCE", 1)
    model = LanguageModel(outline(TINY_MODEL), META)
    # Found out once, from values.
    model.separates = model.derives_mask = model.ends_with_output = True
    model.chunks_loss = chunks_loss
    windows = Packed(TOKENS[:, :-1], TOKENS[:, 1:], POSITIONS, POSITIONS) if packed else TOKENS
    with NoWaiting() as mode:
        model.loss(windows).backward()
    # The tokens, what follows them, their positions, and where to compute logits.
    assert mode.copies == 2 + packed + (packed and not chunks_loss)


@pytest.mark.parametrize("in_one_row", [False, True])
@pytest.mark.parametrize("positions", [POSITIONS, POSITIONS[:1].expand(2, -1)])
def test_documents_are_kept_apart_as_transformers_does(positions, in_one_row):
    model = LanguageModel(build_model(TINY_MODEL, seed=1))
    model.in_one_row = in_one_row
    with torch.no_grad():
        input_ids = {"input_ids": TOKENS[:, :-1], "position_ids": positions}
        logits = model.module(**input_ids, use_cache=False).logits
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), TOKENS[:, 1:].flatten())
        found = model.loss(Packed(TOKENS[:, :-1], TOKENS[:, 1:], positions, positions))
    assert float(found) == pytest.approx(float(loss), rel=1e-6)
