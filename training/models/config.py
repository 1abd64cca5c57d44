"""Properties of a model's configuration that can be read without torch or transformers."""

import re
from collections.abc import Mapping
from typing import Any

# The manifest of a checkpoint names at most this many; memory sets a lower limit.
PARAMETERS_MAX = 1 << 33
# The label of a token that is excluded from the loss.
IGNORE_INDEX = -100
MODEL_WEIGHTS = "model.safetensors"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
ADAPTER_CONFIG = "adapter_config.json"
GENERATION_CONFIG = "generation_config.json"
MASKED_SUFFIX = "ForMaskedLM"
# Names the tensors that members share without training them (flat_model.py).
KEPT_TENSORS = "kept_tensors"
# Marks a model that only user programs can train.
BY_PROGRAMS = "shoal_by_programs"
# In such a model: the settings of the Transformers models inside a custom module, and the scales of
# its LoRA adapters, by name. Joining programs are compared with them (client/compatibility.py).
SUBMODELS, ADAPTER_SCALES = "shoal_submodels", "shoal_adapter_scales"
# Holds the name of the built-in task (tasks/), if the model is not a language model.
BUILTIN_TASK = "shoal_kind"
# Marks a mesh that fine-tunes a pretrained model in shuffled epochs (shuffled_epochs.py and
# tasks/shuffled_examples.py), with the run length and the defaults that go with them. Older meshes
# lack it and keep their rules.
BY_EPOCHS = "shoal_by_epochs"
# The configuration key with the default batch size, so that members who join use the same one.
BATCH = "shoal_batch"
# The configuration key with a built-in task's own outer learning rate (gossip/rule/next_terms.py).
OWN_GAIN = "shoal_gain"
# Marks a mesh that measures its outer learning rate on a few rounds (gossip/weighting/gain.py).
SAMPLED_GAIN = "shoal_sampled_gain"
# Marks a mesh that counts only the start of a repeated prompt (lm/repeated_prompts.py).
COUNTS_PROMPT_START = "shoal_counts_prompt_start"
# Marks a mesh whose learning rate is scaled by the size of each tensor (optim/optimiser.py).
RELATIVE_RATES = "shoal_relative_rates"
# Marks a mesh that balances the steps of batches with one label (optim/one_label.py).
BALANCED_LABELS = "shoal_balanced_labels"
# Marks a mesh of a built-in task in which every delta counts towards its member's measured speed.
EXACT_SPEEDS = "shoal_exact_speeds"
# The norm of the output layer's steps as a multiple of the learning rate, in a mesh that does not
# train this layer with AdamW (optim/normalised_steps.py).
OUTPUT_FACTOR = "shoal_output_factor"
# Whether an NER model tags whole words (tasks/whole_words.py). Older meshes tag single tokens.
WHOLE_WORDS = "shoal_whole_words"
# The only files of a checkpoint's model that are in a folder: those of sentence-transformers.
MODULE_FILE = re.compile(r"[0-9]{1,2}_[A-Za-z]{1,32}/(config\.json|model\.safetensors)")
# Marks a mesh that respects a publisher's splits, detects formats and headers by their content,
# merges spellings of a label and removes notices from chats. Older meshes lack it, so that their
# members keep the same documents and examples.
DATA_RULES = "shoal_data_rules"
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


def as_trained(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a configuration for weights trained by a mesh, which are float32.

    Otherwise transformers would round them to the base model's type when loading. Settings for
    loading it on one machine, or from other code, are left out: no supported model needs them.
    So are the data rules of the mesh that the model may come from.
    """
    kept = {
        name: value
        for name, value in config.items()
        if name not in ("_name_or_path", DATA_RULES) and not names_other_code(name)
    }
    for name, value in kept.items():
        if name in ("dtype", "torch_dtype") and value is not None:
            kept[name] = "float32"
        elif name.endswith("_config") and isinstance(value, Mapping):
            kept[name] = as_trained(value)
    rope = kept.get("rope_parameters")
    if isinstance(rope, Mapping) and "rope_theta" in rope:
        # Other libraries and transformers 4 read it from here, and otherwise assume 10,000.
        kept.setdefault("rope_theta", rope["rope_theta"])
        if rope.get("rope_type", "default") != "default":
            kept.setdefault("rope_scaling", {**rope})
    return kept


def labels_of(config: Mapping[str, Any]) -> tuple[str, ...]:
    """Return a classifier's labels in the order of its outputs."""
    by_number = config.get("id2label", {})
    return tuple(str(by_number[number]) for number in sorted(by_number, key=int))


def is_by_epochs(config: Mapping[str, Any]) -> bool:
    """Whether a mesh fine-tunes by the rules of genesis format 7.

    They are shuffled epochs and no replay by default. For built-in tasks they also include
    bfloat16, no dropout in classifiers, and dense deltas without the kept tensors.
    """
    return config.get(BY_EPOCHS) is True


def has_legacy_data_rules(config: Mapping[str, Any]) -> bool:
    """Whether a mesh reads its data as meshes before genesis format 7 do."""
    return config.get(DATA_RULES) is not True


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
