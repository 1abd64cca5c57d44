"""Tiny Transformers models and a tokenizer."""

import torch
import transformers

WORDS = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the", "red", "green", "blue", "tent")
CLASSIFIER = {0: "red", 1: "green", 2: "blue"}
SIZES = {
    "vocab_size": 12,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "max_position_embeddings": 16,
    "initializer_range": 0.3,
    "pad_token_id": 0,
}


def tokenizer(words=WORDS, **settings):
    return transformers.BertTokenizer({word: index for index, word in enumerate(words)}, **settings)


def bert(model_class=transformers.BertForSequenceClassification, seed=0, **config):
    torch.manual_seed(seed)
    return model_class(transformers.BertConfig(**SIZES | config))


def llama(seed=0, **config):
    torch.manual_seed(seed)
    config = SIZES | {"tie_word_embeddings": True, "eos_token_id": 3} | config
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**config))


def saved(parent, model, name="base", words=WORDS):
    model.save_pretrained(parent / name)
    tokenizer(words, eos_token="[SEP]").save_pretrained(parent / name)
    return parent / name
