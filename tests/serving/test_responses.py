"""Requests of /v1/responses are those of chats in another form."""

import json
from typing import Any

import pytest

from shoal.serving.errors import RequestError
from shoal.serving.requests import ChatRequest, check_request
from shoal.serving.responses import echoed_fields, parse_responses

ASKED: Any = {"role": "user", "content": "Hi"}
WEATHER = {"name": "weather", "parameters": {"type": "object"}}
NAMED = {"name": "x", "schema": {"properties": {"a": {"type": "string"}}}}


def parsed(content: dict[str, Any]) -> Any:
    return parse_responses(json.dumps(content).encode())


@pytest.mark.parametrize(
    ("content", "chat"),
    [
        ({"input": "Hi"}, {}),
        ({"input": [ASKED], "store": True, "truncation": "disabled"}, {}),
        ({"input": "Hi", "prompt_cache_key": "a", "include": ["reasoning.encrypted_content"]}, {}),
        ({"input": "Hi", "text": {"verbosity": "medium"}, "top_logprobs": 0}, {}),
        ({"input": [{**ASKED, "content": [{"type": "input_text", "text": "Hi"}]}]}, {}),
        (
            {"input": "Hi", "instructions": "Be brief.", "max_output_tokens": 5, "temperature": 0},
            {
                "messages": [{"role": "system", "content": "Be brief."}, ASKED],
                "max_completion_tokens": 5,
                "temperature": 0,
            },
        ),
        (
            {"input": "Hi", "tools": [{"type": "function", "strict": True, **WEATHER}]},
            {"tools": [{"type": "function", "function": WEATHER}]},
        ),
        (
            {"input": "Hi", "text": {"format": {"type": "json_schema", **NAMED}}},
            {"response_format": {"type": "json_schema", "json_schema": NAMED}},
        ),
        (
            {
                "input": [
                    ASKED,
                    {"type": "function_call", "call_id": "1", "name": "weather", "arguments": "{}"},
                    {"type": "function_call_output", "call_id": "1", "output": "sunny"},
                ]
            },
            {
                "messages": [
                    ASKED,
                    {
                        "role": "assistant",
                        "tool_calls": [
                            {
                                "id": "1",
                                "type": "function",
                                "function": {"name": "weather", "arguments": "{}"},
                            }
                        ],
                    },
                    {"role": "tool", "content": "sunny", "tool_call_id": "1"},
                ]
            },
        ),
    ],
)  # fmt: skip
def test_each_form_is_a_chat(content: dict[str, Any], chat: dict[str, Any]) -> None:
    assert parsed(content) == check_request(ChatRequest, {"messages": [ASKED], **chat})


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({}, "input must be"),
        ({"input": 3}, "input must be"),
        ({"input": "Hi", "previous_response_id": "resp_1"}, "previous_response_id is not supp"),
        ({"input": "Hi", "tools": [{"type": "web_search"}]}, "tools must"),
        ({"input": [{"type": "image"}]}, "input of type image"),
        ({"input": "Hi", "text": {"verbosity": "low"}}, "text.verbosity is not supported"),
        ({"input": "Hi", "text": {"type": "json_object"}}, "text.type is not supported"),
        ({"input": "Hi", "tools": 3}, "tools should"),
        ({"input": "Hi", "text": {"format": 3}}, "text"),
        ({"input": [{**ASKED, "content": [{"type": "input_image"}]}]}, "content"),
        ({"input": "Hi", "max_output_tokens": 0}, "greater than or equal to 1"),
    ],
)
def test_what_cannot_be_is_named(content: dict[str, Any], message: str) -> None:
    with pytest.raises(RequestError, match=message):
        parsed(content)


@pytest.mark.parametrize("value", [float("nan"), "\ud800"])
def test_a_field_that_a_response_cannot_repeat_is_named(value: object) -> None:
    with pytest.raises(RequestError, match="metadata must"):
        echoed_fields(json.dumps({"metadata": {"a": value}}).encode())
