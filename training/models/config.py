"""Properties of a model's configuration that can be read without torch or transformers."""

import re
from collections.abc import Mapping
from typing import Any

MASKED_SUFFIX = "ForMaskedLM"
# Marks a model that only user programs can train.
BY_PROGRAMS = "shoal_by_programs"
# Holds the name of the built-in task (kinds/), if the model is not a language model.
KIND = "shoal_kind"
# Marks a mesh that fine-tunes a pretrained model in shuffled epochs (shuffled_epochs.py and
# kinds/shuffled_examples.py), with the run length and the defaults that go with them. Older meshes
# lack it and keep their rules.
BY_EPOCHS = "shoal_by_epochs"
# Keys that make transformers load code or kernels, such as attn_implementation.
# cache_implementation only selects one of its own classes.
_OTHER_CODE = re.compile(
    r"auto_map|trust_remote_code|use_kernels|kernel_config|(?!cache_)\w*_implementation\w*"
)
# The prefix that peft adds to the names of adapter tensors in files, and a part that it removes.
ADAPTER_PREFIX = "base_model.model."
ADAPTER_PART = re.compile(r"(?<=\.lora_[AB])\.default(?=\.)|(?<=\.lora_embedding_[AB])\.default$")


def names_other_code(key: str) -> bool:
    """Whether a key of a configuration makes transformers load code or kernels."""
    return _OTHER_CODE.fullmatch(key) is not None


def default_config() -> dict[str, Any]:
    """Return the LlamaConfig of the built-in model: 824,448 parameters, one token per byte."""
    return {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "vocab_size": 256,
        "hidden_size": 128,
        "intermediate_size": 344,
        "num_hidden_layers": 4,
        "num_attention_heads": 4,
        "num_key_value_heads": 4,
        "max_position_embeddings": 1024,
        "rms_norm_eps": 1e-5,
        "tie_word_embeddings": True,
        # Byte 0 separates documents (tokenizer.py).
        "bos_token_id": 0,
        "eos_token_id": 0,
        "dtype": "float32",
    }


def is_by_programs(config: Mapping[str, Any]) -> bool:
    """Whether only user programs can train this model."""
    return config.get(BY_PROGRAMS) is True


def is_by_epochs(config: Mapping[str, Any]) -> bool:
    """Whether a mesh's model is fine-tuned in shuffled epochs."""
    return config.get(BY_EPOCHS) is True


def is_masked_lm(config: Mapping[str, Any]) -> bool:
    """Whether a configuration is for a masked language model, like BertForMaskedLM."""
    names = config.get("architectures")
    return isinstance(names, list) and any(str(name).endswith(MASKED_SUFFIX) for name in names)


def is_statistic(tensor: str) -> bool:
    """Whether a tensor of this name is a running statistic, as in BatchNorm.

    Deltas cannot carry these, because a quantised and scaled update may make a variance negative.
    """
    return tensor.rpartition(".")[2] in ("running_mean", "running_var")


def name_in_files(name: str) -> str:
    """Return the name of a tensor in a file written by transformers, or by peft for adapters."""
    in_files, adapters = ADAPTER_PART.subn("", name)
    return ADAPTER_PREFIX + in_files if adapters else name
