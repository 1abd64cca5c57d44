"""OpenAI's Responses API, /v1/responses: chat completions in another format.

Each request is converted to a chat request. Nothing is stored, so each request has the whole
conversation.
"""

import json
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.serving.answers import Answer, joined
from shoal.serving.errors import RequestError
from shoal.serving.requests import ChatRequest, Request, check_request, read_body
from shoal.serving.text_format import Piece

# Fields that are the same for chats.
SAME = ("model", "temperature", "top_p", "stream", "user", "metadata", "seed", "tool_choice")
# Further ones with the values that have no effect, since nothing is stored.
IDLE: Mapping[str, Sequence[object]] = {
    "background": [False],
    "include": [[]],
    "parallel_tool_calls": [False, True],
    "previous_response_id": [],
    "reasoning": [{}],
    "service_tier": ["auto", "default"],
    "store": [False, True],
    "truncation": ["disabled"],
}
# The kinds of text in a message's content.
TEXTS = ("input_text", "output_text", "text")


def parse_responses(body: bytes) -> Request:
    """Parse the request in `body` as one for a chat; raises RequestError with the invalid field."""
    content = {name: value for name, value in read_body(body).items() if value is not None}
    fields = {name: content.pop(name) for name in SAME if name in content}
    messages = [*_messages(content.pop("input", None))]
    if instructions := content.pop("instructions", None):
        messages.insert(0, {"role": "system", "content": instructions})
    fields["messages"] = messages
    if (most := content.pop("max_output_tokens", None)) is not None:
        fields["max_completion_tokens"] = most
    tools = content.pop("tools", [])
    fields["tools"] = [*map(_tool, tools)] if isinstance(tools, list) else tools
    text = content.pop("text", {})
    form = text.get("format") or {} if isinstance(text, dict) else text
    if not isinstance(form, dict):
        raise RequestError("text.format must be an object", parameter="text")
    if form.get("type", "text") != "text":
        named = {name: value for name, value in form.items() if name != "type"}
        fields["response_format"] = {
            "type": form["type"],
            **({"json_schema": named} if named else {}),
        }
    for name, value in content.items():
        if value not in IDLE.get(name, ()):
            raise RequestError(
                f"{name:.80} is not supported by this server; remove it from the request",
                parameter=name[:80],
            )
    return check_request(ChatRequest, fields)


def _tool(tool: object) -> object:
    """Convert a tool to the format of chat requests."""
    if not isinstance(tool, dict):
        return tool
    function = {name: value for name, value in tool.items() if name not in ("type", "strict")}
    return {"type": tool.get("type"), "function": function}


def _messages(value: object) -> Iterator[dict[str, Any]]:
    """The messages of `input`: a text, or a list of messages, calls and their results."""
    if isinstance(value, str):
        value = [{"role": "user", "content": value}]
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        raise RequestError("input must be a string or a list of messages", parameter="input")
    for each in value:
        kind = each.get("type", "message")
        if kind == "function_call":
            function = {name: each.get(name) for name in ("name", "arguments")}
            call = {"id": each.get("call_id"), "type": "function", "function": function}
            yield {"role": "assistant", "content": None, "tool_calls": [call]}
        elif kind == "function_call_output":
            output = each.get("output")
            result = output if isinstance(output, str) else json.dumps(output, ensure_ascii=False)
            yield {"role": "tool", "content": result, "tool_call_id": each.get("call_id")}
        elif kind == "message":
            content = each.get("content")
            if isinstance(content, list):
                content = [
                    {**part, "type": "text"}
                    if isinstance(part, dict) and part.get("type") in TEXTS
                    else part
                    for part in content
                ]
            yield {"role": each.get("role"), "content": content}
        elif kind != "reasoning":
            raise RequestError(f"input of type {kind!s:.80} is not supported", parameter="input")


@dataclass(frozen=True, slots=True)
class ResponsesAnswer:
    """An answer in this API's form."""

    answer: Answer

    def whole(self, choices: Sequence[Piece]) -> dict[str, Any]:
        """Return the complete response."""
        (piece,) = choices
        usage = self.answer.usage(choices)
        is_cut = piece.finish == "length"
        return {
            **self._head("incomplete" if is_cut else "completed"),
            "incomplete_details": {"reason": "max_output_tokens"} if is_cut else None,
            "output": [*self._items(piece)],
            "usage": {
                "input_tokens": usage["prompt_tokens"],
                "input_tokens_details": usage["prompt_tokens_details"],
                "output_tokens": usage["completion_tokens"],
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": usage["total_tokens"],
            },
        }

    async def events(self, pieces: AsyncIterator[Piece]) -> AsyncIterator[dict[str, Any]]:
        """Yield the events of a stream: the text as it is written, then the complete response."""
        number = 0

        def event(kind: str, **content: Any) -> dict[str, Any]:
            nonlocal number
            number += 1
            return {"type": f"response.{kind}", "sequence_number": number - 1, **content}

        begun = {**self._head("in_progress"), "output": [], "usage": None}
        yield event("created", response=begun)
        yield event("in_progress", response=begun)
        message = self._message("", "in_progress")
        place = {"item_id": message["id"], "output_index": 0, "content_index": 0}
        written: list[Piece] = []
        async for piece in pieces:
            if not written and not self.answer.tools:
                yield event("output_item.added", output_index=0, item={**message, "content": []})
                yield event("content_part.added", **place, part=_part(""))
            written.append(piece)
            if piece.text and not self.answer.tools:
                yield event("output_text.delta", **place, delta=piece.text, logprobs=[])
        last = joined(written)
        response = self.whole([last])
        for index, item in enumerate(response["output"]):
            if self.answer.tools:
                yield event("output_item.added", output_index=index, item=item)
            elif item["type"] == "message":
                yield event("output_text.done", **place, text=last.text, logprobs=[])
                yield event("content_part.done", **place, part=_part(last.text))
            yield event("output_item.done", output_index=index, item=item)
        yield event(response["status"], response=response)

    def _head(self, status: str) -> dict[str, Any]:
        head = self.answer.head("response")
        return {
            **head,
            "id": f"resp_{self.answer.number:016x}",
            "created_at": head["created"],
            "status": status,
            "error": None,
            "incomplete_details": None,
            "instructions": None,
            "metadata": {},
            "parallel_tool_calls": True,
            "previous_response_id": None,
            "store": False,
            "temperature": None,
            "top_p": None,
            "tool_choice": "auto",
            "tools": [],
        }

    def _items(self, piece: Piece) -> Iterator[dict[str, Any]]:
        text, calls = self.answer.split(piece)
        if text or not calls:
            yield self._message(text, "completed")
        for number, call in enumerate(calls):
            yield {
                "type": "function_call",
                "id": f"fc_{self.answer.number:016x}_{number}",
                "call_id": self.answer.call_id(number),
                "name": call.name,
                "arguments": call.arguments,
                "status": "completed",
            }

    def _message(self, text: str, status: str) -> dict[str, Any]:
        return {
            "type": "message",
            "id": f"msg_{self.answer.number:016x}",
            "role": "assistant",
            "status": status,
            "content": [_part(text)],
        }


def _part(text: str) -> dict[str, Any]:
    return {"type": "output_text", "text": text, "annotations": [], "logprobs": []}
