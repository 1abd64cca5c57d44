"""Parse tool calls in a model's output.

Models write a call as JSON with a name and arguments, usually between special markers such as
<tool_call>. A call is recognised by its name, which must be that of a tool in the request.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

_JSON = re.compile(r"[{\[]")
# What models write around calls.
_MARK = r"(?:<[^<>\n]*>|\[/?[A-Z_]+\]|```(?:json)?)"
_BEFORE = re.compile(rf"\s*(?:{_MARK}\s*)*$")
_DECODER = json.JSONDecoder()


class Call(NamedTuple):
    """arguments: as JSON."""

    name: str
    arguments: str


def split_calls(text: str, tools: Collection[str]) -> tuple[str, list[Call]]:
    """Return the text before the first call, and all calls of these tools."""
    calls: list[Call] = []
    before, at = text, 0
    while tools and (found := _JSON.search(text, at)):
        try:
            value, end = _DECODER.raw_decode(text, found.start())
        except (ValueError, RecursionError):
            at = found.end()
            continue
        here = [*_calls(value, tools)]
        if here and not calls:
            before = _BEFORE.sub("", text[: found.start()])
        calls += here
        at = end if here else found.end()
    return before, calls


def _calls(value: Any, tools: Collection[str]) -> Iterator[Call]:
    for each in value if isinstance(value, list) else [value]:
        if not isinstance(each, Mapping):
            return
        call = each["function"] if isinstance(each.get("function"), Mapping) else each
        arguments = call.get("arguments", call.get("parameters"))
        if call.get("name") in tools and isinstance(arguments, Mapping):
            yield Call(call["name"], json.dumps(arguments, ensure_ascii=False))
