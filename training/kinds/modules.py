"""The module of a kind, and which of its parts learn.

What does not learn is part of the mesh's weights all the same, so that each checkpoint is a whole
model. With adapters it is not: each member has that base.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from shoal.training.adapters import add_adapters
from shoal.training.errors import TrainingError
from shoal.training.kinds.kind import Kind
from shoal.training.lora import Lora
from shoal.training.model import PARAMETERS_MAX, offline, one_line, parsed_config
from shoal.training.sharded_base import layers_of

# In a configuration. transformers ties the output layer of every new T5, and sees from a file alone
# that FLAN-T5 has its own.
UNTIED = "shoal_untied"


def module_of(kind: Kind, weights: Path | None, lora: Lora | None) -> Any:
    """The module with the weights in a directory, and new ones where that has none or is None.

    Raises TrainingError."""
    with torch.device("meta"):
        outline = dict(_made(kind, None).named_parameters())
    size = sum(each.numel() for each in outline.values())
    if size > PARAMETERS_MAX:
        raise TrainingError(f"the model has {size} parameters; at most {PARAMETERS_MAX} allowed")
    module = _made(kind, weights)
    for name, each in outline.items():
        # From a file, transformers would have fixed ones learn too, such as Marian's positions.
        module.get_parameter(name).requires_grad_(each.requires_grad)
    if kind.config.get(UNTIED) and is_tied(module):
        output = module.get_output_embeddings()
        output.weight = torch.nn.Parameter(output.weight.detach().clone())
    if lora is not None:
        add_adapters(module, lora)
    if module.can_generate() and (kind.files / "generation_config.json").is_file():
        module.generation_config = module.generation_config.from_pretrained(kind.files)
    return module


def is_tied(module: Any) -> bool:
    """Whether a model writes with the weights of its embeddings."""
    return bool(
        module.can_generate()
        and module.get_output_embeddings().weight is module.get_input_embeddings().weight
    )


def head_of(module: Any) -> list[str]:
    """The names of the modules that turn the base model's states into labels."""
    if module.base_model is module or module.can_generate():
        return []
    parts = {name: each for name, each in module.named_children() if each is not module.base_model}
    # It may be new too: a masked language model has none.
    if (pooler := getattr(module.base_model, "pooler", None)) is not None:
        parts[f"{module.base_model_prefix}.pooler"] = pooler
    return [name for name, each in parts.items() if [*each.parameters()]]


def last_layers(module: torch.nn.Module, count: int) -> dict[str, torch.nn.Module]:
    """By name; those of a decoder come after those of its encoder."""
    last = [*layers_of(module)][-count:]
    return {name: each for name, each in module.named_modules() if each in last}


def linear_layers(layers: Mapping[str, torch.nn.Module]) -> Iterator[str]:
    """The names of what can get an adapter in them."""
    for prefix, layer in layers.items():
        for name, each in layer.named_modules(prefix=prefix):
            if isinstance(each, torch.nn.Linear):
                yield name


def _made(kind: Kind, weights: Path | None) -> Any:
    config = parsed_config(kind.config)
    import transformers

    logs: Any = transformers.logging
    logs.disable_progress_bar()
    # Or it lists the weights of the new head as missing.
    logs.set_verbosity_error()
    factory = getattr(transformers, kind.auto_model)
    try:
        with offline():
            if weights is None:
                return factory.from_config(config).float()
            module, loading = factory.from_pretrained(
                weights,
                config=config,
                dtype=torch.float32,
                use_safetensors=True,
                local_files_only=True,
                # The head may have been one for other labels.
                ignore_mismatched_sizes=True,
                output_loading_info=True,
            )
    except Exception as error:  # transformers does not document what it raises.
        raise TrainingError(f"this model cannot learn {kind.name}: {one_line(error)}") from None
    new = {*loading["missing_keys"], *(each[0] for each in loading["mismatched_keys"])}
    if lacking := sorted(
        name for name in new if not {*head_of(module), "pooler"} & {*name.split(".")}
    ):
        raise TrainingError(f"{weights}: its files do not hold {lacking[0]}")
    return module
