"""Which models llama.cpp runs as transformers does."""

import pytest

from shoal.node.common.errors import UserError
from shoal.serving.export.gguf_writer import architecture_of
from shoal.serving.model_files import by_usual_names, with_defaults

WINDOWED = {"max_position_embeddings": 64, "sliding_window": 16}


@pytest.mark.parametrize(
    "config",
    [
        {"model_type": "mistral", **WINDOWED},
        # The class has a window of 4,096 where a file is silent.
        {"model_type": "mistral", "max_position_embeddings": 32768},
        {"model_type": "qwen2", **WINDOWED, "use_sliding_window": True},
        {"model_type": "qwen3", **WINDOWED, "layer_types": ["full_attention", "sliding_attention"]},
    ],
)
def test_a_sliding_window_is_refused(config) -> None:
    with pytest.raises(UserError, match=r"sliding-window attention over (16|4096) tokens"):
        architecture_of(by_usual_names(with_defaults({"use_sliding_window": True, **config})))


@pytest.mark.parametrize(
    "config",
    [
        {"model_type": "mistral", **WINDOWED, "sliding_window": None},
        {"model_type": "mistral", **WINDOWED, "sliding_window": 64},
        {"model_type": "qwen2", **WINDOWED},
        {"model_type": "qwen3", **WINDOWED, "layer_types": ["full_attention"]},
        {"model_type": "llama"},
        {"model_type": "gpt2"},
    ],
)
def test_a_window_that_never_slides_is_none(config) -> None:
    architecture_of(by_usual_names(with_defaults(config)))
