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
    "biogpt": ("learned positions behind two unused ones", {}),
    "bloom": ("no SDPA, no positions", {"n_head": 4, "n_layer": 2}),
    "cohere": ("scaled logits", GROUPED),
    "falcon": ("one key for all heads", {}),
    "falcon_h1": (
        "attention beside a state space",
        {"mamba_d_ssm": 64, "mamba_n_heads": 8, "mamba_d_state": 8, **GROUPED},
    ),
    "gemma": ("scaled embeddings", GROUPED),
    "gemma2": ("capped logits, so no SDPA", GROUPED),
    "gemma3_text": ("windows of attention", GROUPED),
    "glm4": ("half of each head rotated", GROUPED),
    "glm4_moe": ("a mixture of experts with a buffer", {**GROUPED, **EXPERTS}),
    "gpt2": ("learned positions", {}),
    "gpt_bigcode": ("one key for all heads, learned positions", {}),
    "gpt_neo": (
        "no SDPA, local attention",
        {
            "num_layers": 2,
            "num_hidden_layers": None,
            "attention_types": [[["global", "local"], 1]],
        },
    ),
    "gpt_neox": ("attention beside the feed-forward part", {}),
    "gpt_oss": ("a mixture of experts, attention with sinks", {**GROUPED, **EXPERTS}),
    "gptj": ("no SDPA, a head with a bias", {"rotary_dim": 8}),
    "granite": ("scaled everything", GROUPED),
    "jamba": (
        "attention, a state space and experts",
        {"attn_layer_period": 2, "attn_layer_offset": 1, "mamba_dt_rank": 4, **GROUPED, **EXPERTS},
    ),
    "llama": ("tied", {**GROUPED, "tie_word_embeddings": True}),
    "mamba": ("a state space alone", {"state_size": 8}),
    "mamba2": ("a state space alone", {"num_heads": 8, "head_dim": 8, "state_size": 8}),
    "marian": ("positions that are not learned", DECODER),
    "minimax": ("a mixture of experts, linear attention with buffers", {**GROUPED, **EXPERTS}),
    "mistral": ("untied", GROUPED),
    "mixtral": ("a mixture of experts", {**GROUPED, **EXPERTS}),
    "mpt": ("no SDPA, no positions", {"d_model": 32, "n_heads": 4, "n_layers": 2}),
    "nemotron_h": ("a state space and attention, with a buffer", {**GROUPED, **EXPERTS}),
    "olmo2": ("norms after attention", GROUPED),
    "olmoe": ("a mixture of experts", {**GROUPED, **EXPERTS}),
    "opt": ("learned positions behind two unused ones", {"ffn_dim": 48, "word_embed_proj_dim": 32}),
    "phi": ("biases", GROUPED),
    "phi3": ("one matrix for queries, keys and values", GROUPED),
    "qwen2": ("biases of queries, keys and values", GROUPED),
    "qwen2_moe": ("a mixture of experts with a shared one", {**GROUPED, **EXPERTS}),
    "qwen3": ("normalised queries and keys", GROUPED),
    "qwen3_next": ("linear attention and experts", {**GROUPED, **EXPERTS, **MIXED}),
    "recurrent_gemma": ("recurrent layers", {**GROUPED, "num_hidden_layers": 3}),
    "smollm3": ("layers without positions", GROUPED),
    "stablelm": ("a part of each head rotated", GROUPED),
    "starcoder2": ("biases, windows of attention", GROUPED),
}
MASKED: dict[str, tuple[str, dict[str, Any]]] = {
    "albert": ("one layer's weights for all", {"embedding_size": 16}),
    "bert": ("learned positions", {}),
    "camembert": ("positions behind the padding token's", {}),
    "deberta-v2": ("no SDPA, relative positions", {"relative_attention": True}),
    "distilbert": ("no types of tokens", {"dim": 32, "hidden_dim": 48, "n_heads": 4}),
    "electra": ("smaller embeddings", {"embedding_size": 16}),
    "modernbert": ("rotated heads, windows of attention", {}),
    "mpnet": ("no SDPA, positions behind the padding token's", {}),
    "roberta": ("positions behind the padding token's", {}),
    "roformer": ("no SDPA, positions that are not learned", {"embedding_size": 32}),
}
