"""Print the memory that Shoal estimates for LoRA on large models. No weights are needed.

    python -m benchmarks.memory_estimates

Each estimate is for a whole node on a CPU, with default adapters, one sequence of 1,024 tokens and
activation checkpointing.
"""

import json

from shoal.node.common.memory import needed_bytes
from shoal.training.lm.build import outline
from shoal.training.lm.step_memory import step_bytes
from shoal.training.lm.targets import usual_targets
from shoal.training.lora import USUAL_ADAPTERS, Lora
from shoal.training.models.adapters import add_adapters
from shoal.training.models.build import count
from shoal.training.settings import WorkloadSettings

GIB = 1 << 30
LLAMA = {"model_type": "llama", "vocab_size": 128_256, "num_key_value_heads": 8}
MODELS = {
    "Qwen3-30B-A3B": {
        "model_type": "qwen3_moe", "vocab_size": 151_936, "hidden_size": 2048, "head_dim": 128,
        "num_hidden_layers": 48, "num_attention_heads": 32, "num_key_value_heads": 4,
        "moe_intermediate_size": 768, "num_experts": 128, "num_experts_per_tok": 8,
    },
    "Llama 3 70B": {
        **LLAMA, "hidden_size": 8192, "intermediate_size": 28_672,
        "num_hidden_layers": 80, "num_attention_heads": 64,
    },
    "Llama 3 8B": {
        **LLAMA, "hidden_size": 4096, "intermediate_size": 14_336,
        "num_hidden_layers": 32, "num_attention_heads": 32,
    },
}  # fmt: skip
STEP = {"device": "cpu", "batch": 1, "sequence": 1024, "activation_checkpointing": True}


def main() -> None:
    """Print a line of JSON for each model."""
    for name, config in MODELS.items():
        module = outline(config)
        size, files = count(module), {"model.safetensors": "0" * 64}
        table = {"target_modules": usual_targets(module, ()), "base": "base", "base_files": files}
        lora = Lora.from_json(USUAL_ADAPTERS | table)
        add_adapters(module, lora)
        rest = needed_bytes(count(module) - size)
        figures = {"model": name, "parameters": size, "disk_gib": round(2 * size / GIB, 1)}
        for bits in (16, 4):
            given = {"model": config, "lora": lora, "base_bits": bits, **STEP}
            needed = rest + step_bytes(WorkloadSettings.model_validate(given))
            figures[f"gib_in_{bits}_bits"] = round(needed / GIB, 1)
        print(json.dumps(figures), flush=True)


if __name__ == "__main__":
    main()
