"""PyTorch follows a JSON schema with any model, tokenizer and generation settings."""

import json
import string

import pytest
import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from shoal.serving.errors import RequestError
from shoal.serving.grammar import grammar_of
from shoal.serving.text_model import TextModel
from shoal.training.lm.build import build_model
from shoal.training.lm.generation_settings import GenerationSettings
from shoal.training.lm.tokenizer import FileTokenizer
from tests.serving.models import SMALL, make_model, start, text_model, text_of

ANSWER = {"a b": "aaaa", "c": [1, 1]}
SCHEMA = {
    "type": "object",
    "properties": {name: {"const": value} for name, value in ANSWER.items()},
    "required": [*ANSWER],
    "additionalProperties": False,
}


def answer_of(model, schema=SCHEMA):
    pieces = [*start(model, "a", grammar=grammar_of(schema), tokens_max=40)]
    assert pieces[-1].finish == "stop"
    return json.loads(text_of(pieces))


def preferring(*tokens):
    """Return a model that likes these tokens best, in this order."""
    module, bias = build_model(SMALL, seed=0), torch.zeros(256)
    bias[[*tokens]] = 100.0 * torch.arange(len(tokens), 0, -1)
    module.lm_head.register_forward_hook(lambda _, inputs, logits: logits + bias)
    return text_model(module)


def with_tokenizer(decoder, letters):
    pieces = ["<unk>", "\N{LOWER ONE EIGHTH BLOCK}", *letters]
    inner = Tokenizer(models.BPE({each: n for n, each in enumerate(pieces)}, [], unk_token="<unk>"))
    inner.pre_tokenizer, inner.decoder = pre_tokenizers.Metaspace(), decoder
    inner.add_special_tokens(["<unk>"])
    settings = GenerationSettings.of({}, SMALL, vocabulary_size=256)
    return TextModel(build_model(SMALL, seed=0), FileTokenizer(inner.to_str().encode()), settings)


def test_a_model_that_prefers_white_space_or_its_end_still_answers():
    assert answer_of(preferring(0, *b"\n\t ")) == ANSWER


def test_a_schema_cannot_allow_more_white_space():
    schema = {**SCHEMA, "x-guidance": {"whitespace_pattern": " +"}}
    assert answer_of(preferring(*b" "), schema) == ANSWER


def test_the_end_token_ends_a_number():
    assert answer_of(preferring(0, *b"7"), {"type": "integer"}) == 7


@pytest.mark.parametrize("end", [None, ord('"')])
def test_the_model_needs_no_end_token_of_its_own(end):
    assert answer_of(make_model(eos_token_id=end)) == ANSWER


def test_the_schema_overrides_the_rules_of_the_model():
    assert answer_of(text_model(build_model(SMALL, seed=0), no_repeat_ngram_size=2)) == ANSWER


@pytest.mark.parametrize(
    "decoder",
    [
        decoders.Metaspace(),
        decoders.Sequence(
            [decoders.Replace("\N{LOWER ONE EIGHTH BLOCK}", " "), decoders.ByteFallback()]
        ),
    ],
)
def test_sentencepiece_with_fewer_tokens_than_the_model(decoder):
    assert answer_of(with_tokenizer(decoder, string.printable.strip())) == ANSWER


@pytest.mark.parametrize(
    ("decoder", "letters", "why"),
    [
        (decoders.WordPiece(), string.printable.strip(), "does not keep the exact characters"),
        (decoders.Metaspace(), "abc", "cannot follow the JSON schema"),
    ],
)
def test_a_tokenizer_that_cannot_write_json_is_named(decoder, letters, why):
    with pytest.raises(RequestError, match=why):
        answer_of(with_tokenizer(decoder, letters))
