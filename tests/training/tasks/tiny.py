"""Tiny pretrained models of each kind, and data for them."""

import io
import json
import wave
from itertools import product

import numpy as np
import torch
import transformers as hf
from PIL import Image
from tokenizers import pre_tokenizers

from shoal.cli.main import main

COLOURS = ("red", "green", "blue")
THINGS = ("rake", "tent", "loom", "drill", "kayak", "anvil")
PHRASES = [*product(("a", "the", "my"), COLOURS, THINGS)]
SIZE = {
    "hidden_size": 32,
    "num_hidden_layers": 3,
    "num_attention_heads": 2,
    "intermediate_size": 64,
}
PATCHES = SIZE | {"image_size": 16, "patch_size": 8}
BOTH = {
    f"{part}_{name}": value
    for part in ("encoder", "decoder")
    for name, value in (("layers", 1), ("attention_heads", 2), ("ffn_dim", 64))
} | {"d_model": 32}
WORDS = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "the", "my", *COLOURS, *THINGS)
TOKENS = {"vocab_size": len(WORDS), "pad_token_id": 0}
WRITES = TOKENS | {"eos_token_id": 3, "decoder_start_token_id": 0}
MODELS = {
    "bert": lambda: hf.BertForMaskedLM(hf.BertConfig(**SIZE, **TOKENS)),
    "roberta": lambda: hf.RobertaForMaskedLM(hf.RobertaConfig(**SIZE, **TOKENS)),
    "distilbert": lambda: hf.DistilBertForMaskedLM(
        hf.DistilBertConfig(dim=32, n_layers=3, n_heads=2, hidden_dim=64, **TOKENS)
    ),
    "t5": lambda: hf.T5ForConditionalGeneration(
        hf.T5Config(d_model=32, d_kv=16, d_ff=64, num_layers=1, num_heads=2, **WRITES)
    ),
    "bart": lambda: hf.BartForConditionalGeneration(
        hf.BartConfig(**BOTH, **WRITES, max_position_embeddings=32)
    ),
    "marian": lambda: hf.MarianMTModel(
        hf.MarianConfig(**BOTH, **WRITES, max_position_embeddings=32)
    ),
    "vit": lambda: hf.ViTForImageClassification(hf.ViTConfig(**PATCHES, num_labels=7)),
    "resnet": lambda: hf.ResNetForImageClassification(
        hf.ResNetConfig(embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1])
    ),
    "deberta": lambda: hf.DebertaV2ForMaskedLM(
        hf.DebertaV2Config(**SIZE, **TOKENS, relative_attention=True, position_buckets=8)
    ),
    "longformer": lambda: hf.LongformerForMaskedLM(
        hf.LongformerConfig(**SIZE, **TOKENS, attention_window=4, sep_token_id=3)
    ),
    "gpt2": lambda: hf.GPT2LMHeadModel(
        hf.GPT2Config(**SIZE, **TOKENS, bos_token_id=2, eos_token_id=3)
    ),
    "llama": lambda: hf.LlamaForCausalLM(
        hf.LlamaConfig(**SIZE, **TOKENS, bos_token_id=2, eos_token_id=3)
    ),
    "t5-encoder": lambda: hf.T5EncoderModel(MODELS["t5"]().config),
    "swin": lambda: hf.SwinForImageClassification(
        hf.SwinConfig(image_size=16, embed_dim=8, depths=[1, 1], num_heads=[1, 2], window_size=2)
    ),
    "deit": lambda: hf.DeiTForImageClassificationWithTeacher(hf.DeiTConfig(**PATCHES)),
    "clip": lambda: hf.CLIPModel(hf.CLIPConfig(vision_config=PATCHES, text_config=SIZE)),
    "whisper": lambda: hf.WhisperForConditionalGeneration(
        hf.WhisperConfig(
            **BOTH,
            vocab_size=259,
            max_source_positions=50,
            max_target_positions=32,
            pad_token_id=256,
            bos_token_id=256,
            eos_token_id=256,
            decoder_start_token_id=257,
            begin_suppress_tokens=None,
        )
    ),
}


def pretrained(place, name):
    torch.manual_seed(0)
    model = MODELS[name.removeprefix("flan-")]()
    if name == "flan-t5":
        model.lm_head.weight = torch.nn.Parameter(torch.randn_like(model.lm_head.weight))
    model.save_pretrained(place)
    if name in ("vit", "resnet", "swin", "deit", "clip"):
        settings = {
            "image_processor_type": "ViTImageProcessor",
            "size": {"height": 16, "width": 16},
        }
        (place / "preprocessor_config.json").write_text(json.dumps(settings))
    elif name == "whisper":
        special = ["<|endoftext|>", "<|startoftranscript|>", "<|notimestamps|>"]
        tokens = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *special]
        tokenizer = hf.WhisperTokenizer(
            {each: n for n, each in enumerate(tokens)},
            [],
            pad_token=special[0],
            extra_special_tokens=special[1:],
        )
        hf.WhisperProcessor(hf.WhisperFeatureExtractor(chunk_length=1), tokenizer).save_pretrained(
            place
        )
    else:
        hf.DistilBertTokenizer(
            {each: n for n, each in enumerate(WORDS)}, model_max_length=32
        ).save_pretrained(place)
    return place


def tone(hertz, seconds=0.5, rate=22_050):
    file = io.BytesIO()
    with wave.open(file, "wb") as written:
        written.setparams((1, 2, rate, 0, "NONE", ""))
        written.writeframes(
            (9000 * np.sin(np.arange(seconds * rate) * 2 * np.pi * hertz / rate)).astype("<i2")
        )
    return file.getvalue()


TABLES = {
    "text-classification": ("text,label", "{0} {1} {2},{1}"),
    "token-classification": ("tokens,tags", "{0} {1} {2},O B-COLOUR O"),
    "text2text-generation": ("en,de", "{0} {1} {2},{2} {1}"),
    "feature-extraction": ("anchor,positive", "{0} {1} {2},{2}"),
}


def examples(place, task, colours=COLOURS):
    """Fill a folder; returns an input."""
    place.mkdir()
    phrases = [each for each in PHRASES if each[1] in colours]
    if task in TABLES:
        header, row = TABLES[task]
        (place / "rows.csv").write_text(
            "\n".join([header, *(row.format(*each) for each in phrases)])
        )
        return "my red tent"
    for number, (_, colour, _) in enumerate(phrases):
        (place / colour).mkdir(exist_ok=True)
        if task == "image-classification":
            Image.new("RGB", (20 + number, 20), colour).save(
                file := place / colour / f"{number}.png"
            )
        else:
            (file := place / colour / f"{number}.wav").write_bytes(tone(300 * len(colour) + number))
            file.with_suffix(".txt").write_text(colour)
    return file.read_bytes()


def init(place, name, *options, data="data"):
    words = (
        "init",
        place / "mesh",
        "--nodes",
        1,
        "--host",
        "127.0.0.1",
        "--model",
        pretrained(place / "base", name),
        "--data",
        place / data,
    )
    return main([*map(str, (*words, *options))])
