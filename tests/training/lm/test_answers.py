"""How models go on after prompts."""

from types import SimpleNamespace

import pytest
import torch

from shoal.training.lm.generation import continued
from shoal.training.models.build import build_model
from shoal.training.models.flat_model import FlatModel
from tests.training.worker_process import TINY_MODEL

GPT2 = {
    "model_type": "gpt2",
    "architectures": ["GPT2LMHeadModel"],
    "vocab_size": 256,
    "n_embd": 32,
    "n_layer": 2,
    "n_head": 2,
    "n_positions": 64,
}
MISTRAL = {
    **TINY_MODEL,
    "model_type": "mistral",
    "architectures": ["MistralForCausalLM"],
    "num_key_value_heads": 1,
    "sliding_window": 64,
}
MAMBA = {
    "model_type": "mamba",
    "architectures": ["MambaForCausalLM"],
    "vocab_size": 256,
    "hidden_size": 32,
    "state_size": 4,
    "num_hidden_layers": 2,
}
TOKENIZER = SimpleNamespace(special=frozenset(), document_end=(255,))
SYSTEM = [*range(10, 20)]


@pytest.mark.parametrize(
    "config",
    [TINY_MODEL, GPT2, MISTRAL],
    ids=lambda config: config["model_type"],
)
@pytest.mark.parametrize(
    "prompts",
    [
        [[*SYSTEM, 3, 4, 5], [*SYSTEM, 7], [], [*SYSTEM, 3, 4, 9, 9, 9]],
        [SYSTEM, [*SYSTEM, 1]],
        [[5], [6, 7, 8]],
        [[], [*SYSTEM, 1]],
    ],
)
def test_a_beginning_that_all_share_changes_no_answer(config, prompts):
    torch.manual_seed(0)
    model = FlatModel(build_model(config, seed=0))
    # So that each token depends on all before it.
    model.flat.mul_(4)
    alone = [continued(model, TOKENIZER, [each], 6)[0] for each in prompts]
    assert continued(model, TOKENIZER, prompts, 6) == alone
    assert [bool(each) for each in alone] == [bool(each) for each in prompts]


def test_a_model_without_such_a_state_answers_too():
    model = FlatModel(build_model(MAMBA, seed=0))
    assert all(continued(model, TOKENIZER, [[1, 2, 3], [1, 2, 4]], 4))
