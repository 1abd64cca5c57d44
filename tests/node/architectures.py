"""Tiny models of many architectures of transformers, made here and never downloaded.

docs/architectures.md has a table of them, which test_architectures.py compares with this one.
"""

from typing import Any

TINY: dict[str, Any] = {
    "vocab_size": 300,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 64,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
GROUPED = {"num_key_value_heads": 2, "head_dim": 8}
EXPERTS = {
    "num_experts": 4,
    "num_local_experts": 4,
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "n_group": 1,
    "topk_group": 1,
    "n_shared_experts": 1,
    "first_k_dense_replace": 1,
}
DECODER = {
    "d_model": 32,
    "decoder_layers": 2,
    "decoder_attention_heads": 4,
    "decoder_ffn_dim": 48,
    "encoder_layers": 1,
    "encoder_attention_heads": 4,
    "encoder_ffn_dim": 48,
}
MIXED = {"layer_types": ["linear_attention", "full_attention"]}

# What each is here for, and what its configuration has besides TINY.
CAUSAL: dict[str, tuple[str, dict[str, Any]]] = {
    "afmoe": ("a mixture of experts with a fixed bias", {**GROUPED, **EXPERTS}),
    "apertus": ("activations with buffers", GROUPED),
    "bert": ("a decoder", {"is_decoder": True}),
    "biogpt": ("learned position embeddings with an offset of two", {}),
    "bloom": ("no SDPA, ALiBi", {"n_head": 4, "n_layer": 2}),
    "cohere": ("scaled logits", GROUPED),
    "falcon": ("multi-query attention", {}),
    "falcon_h1": (
        "parallel attention and state-space layers",
        {"mamba_d_ssm": 64, "mamba_n_heads": 8, "mamba_d_state": 8, **GROUPED},
    ),
    "gemma": ("scaled embeddings", GROUPED),
    "gemma2": ("logit soft-capping, no SDPA", GROUPED),
    "gemma3_text": ("sliding-window attention", GROUPED),
    "glm4": ("partial rotary embeddings", GROUPED),
    "glm4_moe": ("a mixture of experts with a buffer", {**GROUPED, **EXPERTS}),
    "gpt2": ("learned position embeddings", {}),
    "gpt_bigcode": ("multi-query attention, learned position embeddings", {}),
    "gpt_neo": (
        "no SDPA, local attention",
        {
            "num_layers": 2,
            "num_hidden_layers": None,
            "attention_types": [[["global", "local"], 1]],
        },
    ),
    "gpt_neox": ("parallel attention and feed-forward layers", {}),
    "gpt_oss": ("a mixture of experts, attention sinks", {**GROUPED, **EXPERTS}),
    "gptj": ("no SDPA, a head with a bias", {"rotary_dim": 8}),
    "granite": ("scaled embeddings, residuals and logits", GROUPED),
    "granitemoehybrid": (
        "a shared feed-forward layer, attention that ignores position ids",
        {
            "layer_types": ["attention", "attention"],
            "position_embedding_type": "rope",
            "num_local_experts": 0,
            "shared_intermediate_size": 48,
            "mamba_n_heads": 8,
            "num_key_value_heads": 2,
        },
    ),
    "jamba": (
        "attention, state-space and expert layers",
        {"attn_layer_period": 2, "attn_layer_offset": 1, "mamba_dt_rank": 4, **GROUPED, **EXPERTS},
    ),
    "llama": ("tied embeddings", {**GROUPED, "tie_word_embeddings": True}),
    "mamba": ("state-space layers only", {"state_size": 8}),
    "mamba2": ("state-space layers only", {"num_heads": 8, "head_dim": 8, "state_size": 8}),
    "marian": ("sinusoidal position embeddings", DECODER),
    "minimax": ("a mixture of experts, linear attention with buffers", {**GROUPED, **EXPERTS}),
    "mistral": ("untied embeddings", GROUPED),
    "mixtral": ("a mixture of experts", {**GROUPED, **EXPERTS}),
    "mpt": ("no SDPA, ALiBi", {"d_model": 32, "n_heads": 4, "n_layers": 2}),
    "nemotron_h": ("state-space and attention layers, with a buffer", {**GROUPED, **EXPERTS}),
    "olmo2": ("norms after attention", GROUPED),
    "olmoe": ("a mixture of experts", {**GROUPED, **EXPERTS}),
    "opt": (
        "learned position embeddings with an offset of two",
        {"ffn_dim": 48, "word_embed_proj_dim": 32},
    ),
    "phi": ("biases", GROUPED),
    "phi3": ("a fused QKV projection", GROUPED),
    "qwen2": ("biases of queries, keys and values", GROUPED),
    "qwen2_moe": ("a mixture of experts with a shared expert", {**GROUPED, **EXPERTS}),
    "qwen3": ("normalised queries and keys", GROUPED),
    "qwen3_next": ("linear attention and experts", {**GROUPED, **EXPERTS, **MIXED}),
    "recurrent_gemma": ("recurrent layers", {**GROUPED, "num_hidden_layers": 3}),
    "smollm3": ("layers without position embeddings", GROUPED),
    "stablelm": ("partial rotary embeddings", GROUPED),
    "starcoder2": ("biases, sliding-window attention", GROUPED),
}
MASKED: dict[str, tuple[str, dict[str, Any]]] = {
    "albert": ("weights shared across layers", {"embedding_size": 16}),
    "bert": ("learned position embeddings", {}),
    "camembert": ("position ids offset by the padding index", {}),
    "deberta-v2": ("no SDPA, relative positions", {"relative_attention": True}),
    "distilbert": ("no token type embeddings", {"dim": 32, "hidden_dim": 48, "n_heads": 4}),
    "electra": ("factorized embeddings", {"embedding_size": 16}),
    "modernbert": ("rotary embeddings, sliding-window attention", {}),
    "mpnet": ("no SDPA, position ids offset by the padding index", {}),
    "roberta": ("position ids offset by the padding index", {}),
    "roformer": ("no SDPA, sinusoidal position embeddings", {"embedding_size": 32}),
}
