"""What a model's own files say of its text holds, as it does in transformers' `generate`."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal.serving.requests import ChatRequest, CompletionRequest, parse_request
from shoal.training.lm.build import build_model
from shoal.training.lm.generation_settings import (
    GENERATION_CONFIG,
    GenerationSettings,
    read_generation_settings,
)
from shoal.training.lm.tokenizer import ByteTokenizer
from tests.serving.models import SMALL, start, text_model, text_of

PROMPT = "one fish two fish "


def of(config: dict[str, Any] | None = None, **said: Any) -> GenerationSettings:
    return GenerationSettings.of(said, config or {}, vocabulary_size=256, otherwise=[9])


@pytest.mark.parametrize(
    "said",
    [
        {"eos_token_id": [0, 200, 88]},
        {"repetition_penalty": 1.4},
        {"no_repeat_ngram_size": 2},
        {"suppress_tokens": list(range(64, 256, 3))},
        {"bad_words_ids": [[each] for each in range(128, 256)]},
    ],
    ids=lambda said: next(iter(said)),
)
def test_the_likeliest_text_is_what_generate_writes_by_the_same_file(said: dict[str, Any]) -> None:
    module: Any = build_model(SMALL, seed=0)
    tokens = torch.tensor([list(PROMPT.encode())])
    how: Any = {"eos_token_id": 0, "pad_token_id": 0, "max_new_tokens": 24, "do_sample": False}
    written = module.eval().generate(tokens, attention_mask=torch.ones_like(tokens), **how | said)
    plain = module.generate(tokens, attention_mask=torch.ones_like(tokens), **how)
    assert not torch.equal(written, plain), "it makes a difference here"
    new = written[0, tokens.shape[1] :].tolist()
    model = text_model(module, **said)
    drawing: Any = model.settings.drawing
    expected = ByteTokenizer().decode([each for each in new if each not in model.settings.ends])
    assert text_of(start(model, PROMPT, **drawing)) == expected


def test_every_token_that_either_file_names_ends_a_text() -> None:
    assert of().ends == {9}
    assert of({"eos_token_id": 1}, eos_token_id=[2, 3]).ends == {1, 2, 3}
    assert of({"eos_token_id": [1, 4]}).ends == {1, 4}
    assert of({"text_config": {"eos_token_id": 5}}, eos_token_id=None).ends == {5}


def test_what_a_request_does_not_say_is_as_the_model_has_it() -> None:
    own = of(do_sample=True, temperature=0.6, top_k=20, repetition_penalty=1.1, max_new_tokens=30)
    silent, wordy = (
        parse_request(CompletionRequest, json.dumps({"prompt": "a", **said}).encode())
        for said in ({}, {"temperature": 1, "top_k": 0, "max_tokens": 5, "top_p": None})
    )
    found = silent.sampling(own, tokens_left=100, seed=1)
    assert (found.temperature, found.top_k, found.top_p) == (0.6, 20, 1.0)
    assert (found.repetition_penalty, found.tokens_max) == (1.1, 30)
    assert silent.sampling(own, tokens_left=7, seed=1).tokens_max == 7
    found = wordy.sampling(own, tokens_left=100, seed=1)
    assert (found.temperature, found.top_k, found.tokens_max) == (1, 0, 5)
    assert found.repetition_penalty == 1.1
    # Where the file says nothing, OpenAI's defaults stay; where it says not to draw, none is drawn.
    found = silent.sampling(of(), tokens_left=100, seed=1)
    assert (found.temperature, found.top_p, found.top_k, found.tokens_max) == (1, 1, 0, 16)
    chat = b'{"messages": [{"role": "user", "content": "a"}]}'
    assert (
        parse_request(ChatRequest, chat).sampling(of(), tokens_left=999, seed=1).tokens_max == 512
    )
    assert (
        silent.sampling(of(do_sample=False, temperature=0.6), tokens_left=9, seed=1).temperature
        == 0
    )


@pytest.mark.parametrize(
    ("content", "line"),
    [
        ({"temperature": "0.6"}, "temperature must be a number from 0 to 100, not '0.6'"),
        ({"temperature": float("nan")}, "temperature must be a number from 0 to 100, not nan"),
        ({"top_k": 1.5}, "top_k must be a whole number from 0 to"),
        ({"top_p": True}, "top_p must be a number from 0 to 1, not True"),
        ({"repetition_penalty": 0}, "repetition_penalty must be a number from 0.01 to 100"),
        ({"max_new_tokens": 0}, "max_new_tokens must be a whole number from 1 to"),
        ({"eos_token_id": [1, "2"]}, "eos_token_id must be a token id or a list of token ids"),
        ({"bad_words_ids": [[256]]}, "bad_words_ids must be lists of tokens from 0 to 255"),
        ([], "the file is not a JSON object"),
    ],
)
def test_what_cannot_be_is_refused_by_the_name_of_file_and_key(
    tmp_path: Path, content: Any, line: str
) -> None:
    path = tmp_path / GENERATION_CONFIG
    path.write_text(json.dumps(content))
    with pytest.raises(ValueError, match=GENERATION_CONFIG) as caught:
        read_generation_settings(tmp_path, {}, vocabulary_size=256)
    assert str(caught.value).startswith(f"{path}: {line}")


def test_no_file_is_no_fault_and_one_without_end_is_not_read(tmp_path: Path) -> None:
    assert read_generation_settings(tmp_path, {}, vocabulary_size=256).drawing == {}
    path = tmp_path / GENERATION_CONFIG
    for content, line in (
        (b"{", "not valid JSON"),
        (b"[" * 9999, "not valid JSON"),
        (b" " * 2**21, "larger"),
    ):
        path.write_bytes(content)
        with pytest.raises(ValueError, match=f"{GENERATION_CONFIG}: the file is {line}"):
            read_generation_settings(tmp_path, {}, vocabulary_size=256)
