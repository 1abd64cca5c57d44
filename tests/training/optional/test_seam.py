"""The core trains without the optional parts."""

import pytest
import torch

from shoal.training.optional import seam
from tests.training.lm.test_shuffled_epochs import session_in, train
from tests.training.worker_process import TINY_MODEL

MODEL = {**TINY_MODEL, "vocab_size": 288, "num_hidden_layers": 2}


def test_a_seam_that_does_nothing_gives_the_same_training(tmp_path, monkeypatch):
    usual, usual_delta = train(session_in(tmp_path, MODEL))
    for name in [each for each in vars(seam) if each.startswith(("use_", "has_"))]:
        monkeypatch.setattr(seam, name, lambda *_: None)
    for name in ("with_replay", "with_synthetic_questions"):
        monkeypatch.setattr(seam.GeneratedData, name, lambda _, corpus, *__: corpus)
    session = session_in(tmp_path, MODEL)
    assert not any("forward" in vars(each) for each in session.model.module.modules())
    before = session.evaluate_file(None)["loss"]
    plain, plain_delta = train(session)
    assert plain.loss == pytest.approx(usual.loss, rel=1e-4)
    assert torch.cosine_similarity(plain_delta, usual_delta, dim=0) > 0.999
    assert session.evaluate_file(None)["loss"] < before
