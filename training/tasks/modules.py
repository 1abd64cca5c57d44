"""Build the module of a built-in task and select its trainable parts.

Frozen parameters are still part of the mesh's weights, so each checkpoint is a complete model. With
LoRA they are not: each member has its own copy of the base model.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from shoal.training.errors import TrainingError
from shoal.training.models.adapters import add_adapters
from shoal.training.models.build import PARAMETERS_MAX, offline, one_line, parsed_config
from shoal.training.models.config import is_by_epochs
from shoal.training.models.lora import Lora
from shoal.training.models.sharded_base import layers_of
from shoal.training.tasks.base import Kind

# A key in the model configuration. Transformers ties the output layer of every new T5, and only
# detects from the weights file that FLAN-T5 has a separate one.
UNTIED = "shoal_untied"


def module_of(kind: Kind, weights: Path | None, lora: Lora | None) -> Any:
    """Build the module and load the weights in a directory; raises TrainingError.

    Weights that the directory lacks, or all if `weights` is None, are newly initialised.
    """
    with torch.device("meta"):
        outline = dict(_made(kind, None).named_parameters())
    size = sum(each.numel() for each in outline.values())
    if size > PARAMETERS_MAX:
        raise TrainingError(
            f"the model has {size:,} parameters, but at most {PARAMETERS_MAX:,} are supported"
        )
    module = _made(kind, weights)
    for name, each in outline.items():
        # Loading from a file makes fixed parameters trainable, such as Marian's position
        # embeddings.
        module.get_parameter(name).requires_grad_(each.requires_grad)
    if kind.config.get(UNTIED) and is_tied(module):
        output = module.get_output_embeddings()
        output.weight = torch.nn.Parameter(output.weight.detach().clone())
    if kind.labels and is_by_epochs(kind.config):
        # Dropout is slow on a CPU, and a few epochs with a fixed output layer do not need it.
        for layer in module.modules():
            if isinstance(layer, torch.nn.Dropout):
                layer.p = 0.0
    if lora is not None:
        add_adapters(module, lora)
    if module.can_generate() and (kind.files / "generation_config.json").is_file():
        module.generation_config = module.generation_config.from_pretrained(kind.files)
    return module


def is_tied(module: Any) -> bool:
    """Return whether a generative model ties its output layer to its input embeddings."""
    return bool(
        module.can_generate()
        and module.get_output_embeddings().weight is module.get_input_embeddings().weight
    )


def head_of(module: Any) -> list[str]:
    """Return the names of the modules that map the base model's hidden states to labels."""
    if module.base_model is module or module.can_generate():
        return []
    parts = {name: each for name, each in module.named_children() if each is not module.base_model}
    # The pooler may also be newly initialised, because a masked language model has none.
    if (pooler := getattr(module.base_model, "pooler", None)) is not None:
        parts[f"{module.base_model_prefix}.pooler"] = pooler
    return [name for name, each in parts.items() if [*each.parameters()]]


def last_layers(module: torch.nn.Module, count: int) -> dict[str, torch.nn.Module]:
    """Return the top `count` layers by name. Decoder layers come after encoder layers."""
    last = [*layers_of(module)][-count:]
    return {name: each for name, each in module.named_modules() if each in last}


def linear_layers(layers: Mapping[str, torch.nn.Module]) -> Iterator[str]:
    """Yield the names of the linear modules in these layers, which LoRA can adapt."""
    for prefix, layer in layers.items():
        for name, each in layer.named_modules(prefix=prefix):
            if isinstance(each, torch.nn.Linear):
                yield name


def _made(kind: Kind, weights: Path | None) -> Any:
    config = parsed_config(kind.config)
    import transformers

    logs: Any = transformers.logging
    logs.disable_progress_bar()
    # Otherwise Transformers warns that the weights of the new head are missing.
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
                # The saved head may have a different number of labels.
                ignore_mismatched_sizes=True,
                output_loading_info=True,
            )
    except Exception as error:  # Transformers does not document what it raises.
        raise TrainingError(
            f"this model cannot be loaded for {kind.name}: {one_line(error)}"
        ) from None
    new = {*loading["missing_keys"], *(each[0] for each in loading["mismatched_keys"])}
    if lacking := sorted(
        name for name in new if not {*head_of(module), "pooler"} & {*name.split(".")}
    ):
        raise TrainingError(
            f"the model in {weights} lacks the tensor {lacking[0]}; download it again"
        )
    return module
