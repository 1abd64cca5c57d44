"""Requests: what asks for something that is not served is refused, and nothing else is."""

from typing import Any

import pytest

from shoal.serving.errors import RequestError
from shoal.serving.requests import ChatRequest, CompletionRequest, check_request

TEXT: Any = {"prompt": "a"}
CHAT: Any = {"messages": [{"role": "user", "content": "a"}]}


def test_a_field_that_asks_for_nothing_is_taken() -> None:
    plain = check_request(CompletionRequest, TEXT)
    idle = {"n": 1, "echo": False, "best_of": 1, "logit_bias": {}, "suffix": "", "logprobs": None}
    assert check_request(CompletionRequest, TEXT | idle) == plain
    plain = check_request(ChatRequest, CHAT)
    idle = {"logprobs": False, "tools": [], "tool_choice": "auto", "store": False}
    idle |= {"response_format": {"type": "text"}, "modalities": ["text"], "logit_bias": {}}
    assert check_request(ChatRequest, CHAT | idle) == plain


@pytest.mark.parametrize(
    "field",
    [{"suffix": "x"}, {"best_of": 2}, {"logit_bias": {"5": 1}}, {"tools": [{}]}],
)
def test_one_that_asks_for_something_is_named(field: dict[str, Any]) -> None:
    (name,) = field
    with pytest.raises(RequestError, match=f"{name} is not supported by this server") as caught:
        check_request(CompletionRequest, TEXT | field)
    assert caught.value.parameter == name


def test_top_logprobs_require_logprobs() -> None:
    assert (
        check_request(ChatRequest, CHAT | {"top_logprobs": 2, "logprobs": True}).top_logprobs == 2
    )
    with pytest.raises(RequestError, match='top_logprobs requires "logprobs": true'):
        check_request(ChatRequest, CHAT | {"top_logprobs": 2})


def test_a_prompt_is_text_or_tokens_alone_or_in_a_list() -> None:
    for given, expected in (
        ("a", ["a"]),
        (["a", "b"], ["a", "b"]),
        ([5, 6], [[5, 6]]),
        ([[5], "a"], [[5], "a"]),
    ):
        asked = check_request(CompletionRequest, {"prompt": given})
        assert isinstance(asked, CompletionRequest) and asked.prompt == expected
    for wrong in ([], [[]], [-1], [1.5], 7, ["a", None], [True]):
        with pytest.raises(RequestError, match="prompt"):
            check_request(CompletionRequest, {"prompt": wrong})


def test_a_received_message_can_be_sent_back() -> None:
    from openai.types.chat import ChatCompletionMessage

    received = ChatCompletionMessage(role="assistant", content="b").model_dump()
    assert None in received.values()
    asked = check_request(ChatRequest, {"messages": [*CHAT["messages"], received]})
    assert isinstance(asked, ChatRequest) and asked.messages[1].content == "b"
    call = {**received, "tool_calls": [{"id": "1"}]}
    with pytest.raises(RequestError, match=r"tool_calls must have"):
        check_request(ChatRequest, {"messages": [call]})
