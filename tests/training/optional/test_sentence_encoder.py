"""Embedding texts with a frozen encoder."""

import string

import pytest
import torch
import transformers
from torch.nn.functional import normalize

from shoal.training.errors import FallbackWarning, TrainingError
from shoal.training.models.build import seeded
from shoal.training.optional import sentence_encoder
from shoal.training.optional.sentence_encoder import SentenceEncoder

CPU = torch.device("cpu")
TEXTS = ["a long text of words", "b", "two words", "c"]


def write_encoder(directory, seed=0):
    characters = string.ascii_lowercase + string.digits
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *characters]
    tokens += [f"##{each}" for each in characters]
    vocabulary = {each: number for number, each in enumerate(tokens)}
    transformers.BertTokenizer(vocab=vocabulary).save_pretrained(directory)
    config = transformers.BertConfig(
        vocab_size=len(tokens),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    with seeded(seed):
        transformers.BertModel(config).save_pretrained(directory)
    return directory


def test_each_text_gets_its_own_mean_whatever_its_batch(tmp_path, monkeypatch):
    monkeypatch.setattr(sentence_encoder, "BATCH", 3)
    found = SentenceEncoder(write_encoder(tmp_path), CPU)(TEXTS)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path)
    module = transformers.AutoModel.from_pretrained(tmp_path)
    states = (module(**tokenizer(each, return_tensors="pt")).last_hidden_state for each in TEXTS)
    assert torch.allclose(found, normalize(torch.cat([each.mean(1) for each in states])), atol=1e-5)


def test_the_cache_is_used_only_for_the_same_model_and_texts(tmp_path, monkeypatch):
    one, other = (SentenceEncoder(write_encoder(tmp_path / f"{n}", n), CPU) for n in (0, 1))
    cache, expected = tmp_path / "cache", one(TEXTS)
    assert torch.equal(one.cached(TEXTS, cache), expected)
    next(cache.iterdir()).write_bytes(b"damaged")
    for encoder, texts in ((one, TEXTS), (other, TEXTS), (one, TEXTS[::-1])):
        assert torch.equal(encoder.cached(texts, cache), encoder(texts))
    monkeypatch.setattr(SentenceEncoder, "__call__", None)
    assert torch.equal(one.cached(TEXTS, cache), expected)


def test_an_unwritable_cache_is_reported(tmp_path):
    encoder = SentenceEncoder(write_encoder(tmp_path), CPU)
    with pytest.warns(FallbackWarning, match="embeddings are not cached"):
        assert torch.equal(encoder.cached(TEXTS, tmp_path / "config.json"), encoder(TEXTS))


@pytest.mark.parametrize("missing", ["config.json", "model.safetensors"])
def test_an_incomplete_model_is_refused(tmp_path, missing):
    (write_encoder(tmp_path) / missing).unlink()
    with pytest.raises(TrainingError, match=r"cannot use .* as a sentence encoder"):
        SentenceEncoder(tmp_path, CPU)
