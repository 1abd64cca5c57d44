"""A tiny configuration for any model type of transformers, made by shrinking its default one."""

import json
import re
from typing import Any

import transformers

VOCABULARY, WIDTH, HEADS, HEAD, EXPERTS = 300, 32, 2, 16, 4
# The largest value of a setting, by the first pattern that matches its whole name.
LIMITS = {
    r".*vocab(_size)?(_per_layer_input|_base)?": VOCABULARY,
    r"qk_(nope|rope)_head_dim|rotary_dim": HEAD // 2,
    r".*(head_?dim|head_size|d_head|dim_head|d_kv|kv_channels)": HEAD,
    r"(top_?k|n|num_expert)_groups?|mamba_n_groups|o_groups|first_k_dense_replace": 1,
    r".*heads?|num_query_groups|.*experts_per_tok(en)?|moe_k|moe_top_?k": HEADS,
    r".*experts|zero_expert_num": EXPERTS,
    r"(.*_)?(layers?|depth|num_blocks)(_per_stack)?": 2,
    r".*(intermediate_size(_mlp)?|ffn_dim|ffn_hidden_size|_ff|dff|d_inner|feed_forward_size)": 48,
    r".*(_rank|d_state|state_size|chunk_size|lowrank|_per_layer_input|sliding_window(_size)?)": 8,
    r".*(hidden_size(_global)?|_dim|_channels|embedding_size|_width|adapter_input_size)": WIDTH,
    r"d_model|dim|n_embd|codebook_size|num_embeddings|.*hidden_dimension": WIDTH,
    r"max_position_embeddings|n_positions|max_seq_len|max_(target|source)_positions|n_ctx": 64,
    r"(num_position_embeddings|position_embedding_size)": 64,
}
DEPTHS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers")
# Settings that depend on the sizes above, for any configuration that has them.
DEPENDENT: dict[str, Any] = {
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "num_kv_shared_layers": 0,
    "deepstack_visual_indexes": [0],
    "fullatt_block_indexes": [1],
    "cross_attention_layers": [1],
    "moe_layers": [1],
    "channel_multiplier": [1],
    "num_filters": 2,
    "kv_source_layers": None,
    "mamba_d_head": HEAD,
    "mamba_d_ssm": 2 * WIDTH,
    "mamba_n_heads": 4,
    "mamba_num_heads": 4,
    "attn_layer_period": 2,
    "attn_layer_offset": 1,
    "is_decoder": True,
}
# What these rules do not find, by the model type of a configuration or of a part of one.
ROUTED = {"n_routed_experts": EXPERTS, "n_shared_experts": 1, "num_experts_per_tok": 2}
ROPE = {"rope_type": "default", "rope_theta": 10_000.0}
VIDEO_ROPE = {"rope_parameters": ROPE | {"mrope_section": [4, 2, 2]}}
IMAGE_TOKENS = {"vocabulary_map": {"<image>": 290, "<|extra_200|>": 291, "IMGIMGAZ": 292}}
DOUBLE_WIDTH = {"attention_head_dim": WIDTH, "attention_hidden_size": 2 * WIDTH}
SPECIAL: dict[str, dict[str, Any]] = {
    "apertus1p5": {"image_token_offset": 200, "audio_token_offset": 200 + WIDTH},
    "bamba": {"attn_layer_indices": [1]},
    "chameleon": IMAGE_TOKENS,
    "cohere_compass_text": {"rope_parameters": {"full_attention": VIDEO_ROPE["rope_parameters"]}},
    "dbrx": {"attn_config": {"kv_n_heads": 1, "rope_theta": 10_000.0, "clip_qkv": 8.0}},
    "deepseek_ocr2_text": ROUTED | {"mlp_layer_types": ["dense", "sparse"]},
    "deepseek_v2": ROUTED,
    "dory": dict.fromkeys(("n_input_layers", "n_recurrent_layers", "n_output_layers"), 1)
    | {"num_hidden_layers": 3, "layer_types": None},
    "dots1": ROUTED,
    "emu3": IMAGE_TOKENS,
    "ernie4_5_vl_moe_text": {
        "moe_intermediate_size": [48, 16],
        "rope_parameters": ROPE | {"mrope_section": [3, 3, 2]},
    },
    "esm": {"vocab_size": VOCABULARY},
    "florence_vision": {"embed_dim": [8] * 4, "num_heads": [2] * 4, "num_groups": [2] * 4},
    "glm4v_moe_text": {"rope_parameters": ROPE | {"mrope_section": [2, 1, 1]}},
    "glm4v_text": VIDEO_ROPE,
    "glm_ocr_text": VIDEO_ROPE,
    "granite4_vision": {"deepstack_layer_map": [[-1, 0]], "downsample_rate": "1/2"},
    "granitemoehybrid": {"layer_types": ["linear_attention", "full_attention"]},
    "hrm_text": {"num_hidden_layers": 1, "num_layers_per_stack": None},
    "hunyuan_vl_text": VIDEO_ROPE | {"head_dim": HEAD},
    "hunyuan_v1_dense": {"head_dim": HEAD},
    "hunyuan_v1_moe": {"head_dim": HEAD},
    "hy_v4_vl_text": {"rope_parameters": ROPE | {"mrope_section": [2, 1, 1]}},
    "kolibri1_1": {"index_layers": None, "index_num_heads": 1},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"], "num_dense_layers": 1},
    "mamba2": {"num_heads": 4},
    "mimo_v2_flash": {"num_key_value_heads": 1},
    "ministral": {"head_dim": HEAD},
    "mobilebert": {
        "embedding_size": WIDTH // 2,
        "true_hidden_size": WIDTH,
        "intra_bottleneck_size": WIDTH,
    },
    "moshi": {"sliding_window": 64},
    "nemotron": {"num_key_value_heads": HEADS},
    "paddleocr_vl_text": VIDEO_ROPE,
    "perceiver": {"d_latents": WIDTH, "num_latents": 8, "num_self_attends_per_block": 1},
    "qwen2_5_omni_text": VIDEO_ROPE,
    "qwen2_5_vl_text": VIDEO_ROPE,
    "qwen2_vl_text": VIDEO_ROPE,
    "qwen4_exp_text": {
        "indexer_n_heads": HEADS,
        "indexer_kv_heads": 1,
        "indexer_head_dim": HEAD,
        "indexer_budget": 8,
        "indexer_compress_ratio": 2,
    },
    "recurrent_gemma": {"num_hidden_layers": 3},
    "reformer": {
        "axial_pos_embds": False,
        "attn_layers": ["local", "local"],
        "num_hidden_layers": 2,
    },
    "step3p5": {"sliding_window": 8},
    "xlstm": {"hidden_size": 128, "embedding_dim": 128},
    "xmod": {"default_language": "en_XX"},
    "zamba": DOUBLE_WIDTH
    | {"num_hidden_layers": 3, "layers_block_type": ["mamba", *["hybrid"] * 2]},
    "zamba2": DOUBLE_WIDTH | {"mamba_headdim": WIDTH, "hybrid_layer_ids": [1]},
}
# The types that tests try, by kind. Each has something that the others lack.
VARIED = {
    "causal": "bert bitnet bloom deepseek_v3 deepseek_v4 falcon gemma2 gemma3 gemma4 gpt2 gpt_neox "
    "gpt_oss jamba llama4 mamba marian mixtral nemotron_h opt phi3 qwen3_next zamba2",
    "image-text": "blip-2 llama4 mistral3 mllama qwen3_vl qwen3_vl_moe",
    "masked": "albert deberta-v2 modernbert roberta",
}


def tiny_config(model_type: str, *, masked: bool = False) -> dict[str, Any]:
    """Return the content of a config.json; raises whatever transformers raises."""
    config = _shrunk(transformers.AutoConfig.for_model(model_type).to_dict())
    if masked and "is_decoder" in config:
        config["is_decoder"] = False
    return json.loads(json.dumps(config | {"model_type": model_type}))


def _shrunk(config: dict[str, Any]) -> dict[str, Any]:
    shrunk = {name: _value(str(name), value) for name, value in config.items()}
    shrunk |= {name: value for name, value in DEPENDENT.items() if name in config}
    shrunk |= _with_each_kind_of_layer(config)
    if "qk_rope_head_dim" in config and config.get("head_dim") == config["qk_rope_head_dim"]:
        shrunk["head_dim"] = shrunk["qk_rope_head_dim"]
    return shrunk | SPECIAL.get(config.get("model_type", ""), {})


def _value(name: str, value: Any) -> Any:
    if isinstance(value, dict):
        is_rope = "rope_type" in value
        return _rope(value) if is_rope else _shrunk(value)
    if isinstance(value, list) and name in (
        "vision_feature_layer",
        "hidden_sizes",
        "downsample_channels",
    ):
        return [-1 if "layer" in name else WIDTH for _ in value]
    if type(value) is not int:
        return value
    if name.endswith(("token_id", "token_index")) and value >= VOCABULARY:
        return VOCABULARY - 1 - value % 16
    limits = (limit for pattern, limit in LIMITS.items() if re.fullmatch(pattern, name))
    return min(value, next(limits, value))


def _rope(settings: dict[str, Any]) -> dict[str, Any]:
    """Divide the frequencies of a small head among the three axes of a video."""
    frequencies = int(HEAD * settings.get("partial_rotary_factor", 1)) // 2
    sections = [frequencies - 2 * (frequencies // 3), frequencies // 3, frequencies // 3]
    return settings | ({"mrope_section": sections} if "mrope_section" in settings else {})


def _with_each_kind_of_layer(config: dict[str, Any]) -> dict[str, Any]:
    """Keep one layer of each kind, according to the lists that have an item for each layer."""
    name = next((name for name in DEPTHS if type(config.get(name)) is int), None)
    lists = {
        key: value
        for key, value in config.items()
        if name and isinstance(value, list) and len(value) == config[name] and key not in DEPENDENT
    }
    if name is None or not lists:
        return {}
    kinds = [*map(str, zip(*lists.values(), strict=True))]
    kept = sorted({kinds.index(each) for each in kinds})[:4]
    kept = kept if len(kept) > 1 else [0, 0]
    own = {int(index): each for index, each in (config.get("per_layer_config") or {}).items()}
    by_layer = {str(new): _shrunk(own[old]) for new, old in enumerate(kept) if old in own}
    return (
        {name: len(kept)}
        | ({"per_layer_config": by_layer} if own else {})
        | {
            key: [_value(key.removesuffix("_per_layer"), value[index]) for index in kept]
            for key, value in lists.items()
        }
    )
