"""Streams send text as it is generated, also if the request offers tools."""

import asyncio
import json

import openai
import pytest
from hypothesis import given
from hypothesis import strategies as st
from openai.types.responses import Response, ResponseStreamEvent
from pydantic import TypeAdapter
from starlette.testclient import TestClient

from shoal.serving.answers import Answer, Origin
from shoal.serving.api import make_app
from shoal.serving.scheduler import ChatFormat, Engine, Scheduler, Served, ServerContext
from shoal.serving.text_format import Piece, TextFormat
from shoal.serving.tools import certain_text, split_calls
from shoal.training.lm.generation_settings import GenerationSettings
from shoal.training.lm.tokenizer import ByteTokenizer
from tests.support.fakes import StandIn

ORIGIN = Origin(height=1, root="", mesh="")
TOOLS = frozenset(["weather"])
WEATHER = {"name": "weather", "parameters": {"type": "object"}}
ARGUMENTS = {"city": "Zürich 🌧", "days": -1.5e-7, "metric": False}
CALL = json.dumps({"name": "weather", "arguments": ARGUMENTS})
CHAT = {
    "model": "shoal",
    "messages": [{"role": "user", "content": "Hi"}],
    "tools": [{"type": "function", "function": WEATHER}],
}
RESPONSE = {"model": "shoal", "input": "Hi", "tools": [{"type": "function", **WEATHER}]}
EVENT = TypeAdapter(ResponseStreamEvent)
# What the model writes, the text that a client should get, and the number of calls.
ANSWERS = [
    ("Es ist sonnig.\n", "Es ist sonnig.\n", 0),
    ('Use {"a": [1]} if a < b, <b>or</b> `c` [', 'Use {"a": [1]} if a < b, <b>or</b> `c` [', 0),
    (f"I will look.\n<tool_call>\n{CALL}\n</tool_call>", "I will look.", 1),
    (f"[TOOL_CALLS] [{CALL}, {CALL}]", "", 2),
    (f"Cut off: {CALL[:30]}", f"Cut off: {CALL[:30]}", 0),
    ("", "", 0),
]


async def pieces(texts):
    for number, text in enumerate(texts):
        yield Piece(text, number + 1, 0)
    yield Piece("", len(texts), 0, "stop")


class ScriptedEngine(StandIn, real=Engine):
    """Writes a fixed text, one character at a time."""

    def __init__(self, text):
        self.text = text

    def can_write(self, sampling):
        return True

    def write(self, prompt, sampling, *, stream):
        return pieces(self.text)


def api(text, write=lambda messages, tools: "prompt"):
    settings = GenerationSettings.of({}, {}, vocabulary_size=512)
    served = Served(
        model=TextFormat(ByteTokenizer(), settings, vocabulary_size=512, context_tokens=512),
        engine=ScriptedEngine(text),
        origin=ORIGIN,
        created=0,
        name="mesh",
        chat=ChatFormat(write, begin=False),
    )
    context = ServerContext(current=lambda: served, run=None, clock=lambda: 0, chance=lambda: 1)
    client = TestClient(make_app(Scheduler(context)))
    return openai.OpenAI(base_url="http://testserver/v1", api_key="x", http_client=client)


@pytest.mark.parametrize(("written", "text", "calls"), ANSWERS)
def test_a_chat_streams_its_text_and_then_its_calls(written, text, calls):
    with api(written).chat.completions.stream(**CHAT, n=2) as stream:
        deltas = [each.delta for each in stream if each.type == "content.delta" and each.delta]
        choices = stream.get_final_completion().choices
    assert len(deltas) >= 2 * len(text.split())
    for choice in choices:
        assert (choice.message.content or "") == text
        assert choice.finish_reason == ("tool_calls" if calls else "stop")
        found = [json.loads(each.function.arguments) for each in choice.message.tool_calls or ()]
        assert found == [ARGUMENTS] * calls


@pytest.mark.parametrize(("written", "text", "calls"), ANSWERS)
def test_a_response_streams_its_text_and_then_its_calls(written, text, calls):
    responses = api(written).responses
    events = [EVENT.validate_python(e.to_dict()) for e in responses.create(**RESPONSE, stream=True)]
    deltas = [each.delta for each in events if each.type == "response.output_text.delta"]
    assert "".join(deltas) == text and len(deltas) >= len(text.split())
    assert events[-1].response.to_dict() == responses.create(**RESPONSE).to_dict()
    for kind in ("added", "done"):
        items = [each.item.id for each in events if each.type == f"response.output_item.{kind}"]
        assert items == [each.id for each in events[-1].response.output]
    with responses.stream(**RESPONSE) as stream:
        arguments = [e.snapshot for e in stream if e.type.endswith("call_arguments.delta")]
    assert [*map(json.loads, arguments)] == [ARGUMENTS] * calls


def test_without_parallel_tool_calls_only_the_first_is_returned():
    client = api(f"{CALL}\n{CALL}")
    chat = client.chat.completions.create(**CHAT, parallel_tool_calls=False)
    assert len(chat.choices[0].message.tool_calls) == 1
    assert len(client.responses.create(**RESPONSE, parallel_tool_calls=False).output) == 1


def test_a_response_repeats_the_settings_of_its_request():
    settings = {"instructions": "Be brief.", "temperature": 0.5, "metadata": {"a": "b"}}
    response = api("Yes.").responses.create(**RESPONSE, **settings).to_dict()
    assert Response.model_validate(response).tools[0].name == "weather"
    assert {name: response[name] for name in settings} == settings


def test_the_name_of_a_message_reaches_the_chat_template():
    messages, received = [{"role": "user", "content": "Hi", "name": "planner"}], []
    client = api("Yes.", lambda messages, tools: received.extend(messages) or "prompt")
    client.chat.completions.create(model="shoal", messages=messages)
    assert received == messages


@pytest.mark.parametrize(
    ("text", "certain"),
    [
        ("It is", "It is"),
        ("a < b", "a < b"),
        ("See [1] or [the docs", "See [1] or [the docs"),
        ("if (a) { return b + c + d + e", "if (a) { return b + c + d + e"),
        ('Use {"a": 1} or', 'Use {"a": 1} or'),
        ('{"name": [], "arguments": {}}', '{"name": [], "arguments": {}}'),
        ("Wait.\n<tool_", "Wait."),
        ("Wait. ```js", "Wait."),
        (f"Wait. {CALL} Done.", "Wait."),
        (f"[{CALL} and the list never ends", ""),
    ],
)
def test_only_what_may_belong_to_a_call_is_held_back(text, certain):
    assert certain_text(text, TOOLS) == certain
    assert certain_text(text, ()) == text


PARTS = [*'a \n<>[]{}`",:\\', "<tool_call>", "[TOOL_CALLS]", "```json", '{"a":', "true", CALL]


@given(st.lists(st.sampled_from(PARTS), max_size=12).map("".join), st.integers(1, 9))
def test_the_pieces_of_a_stream_add_up_to_the_whole_answer(text, size):
    answer = Answer(
        model="", number=0, created=0, chat=True, prompt_tokens=0, origin=ORIGIN, tools=TOOLS
    )

    async def streamed():
        written = pieces([text[at : at + size] for at in range(0, len(text), size)])
        return [answer.split(each) async for each in answer.with_whole_calls(written)]

    texts, calls = zip(*asyncio.run(streamed()), strict=True)
    assert ("".join(texts), calls[-1]) == split_calls(text, TOOLS)
    assert not any(calls[:-1])
