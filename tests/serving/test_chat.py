"""A conversation on a terminal, with a model that repeats what it was asked."""

import asyncio
import io
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path

import pytest

from shoal.cli.main import main
from shoal.serving.answers import Origin
from shoal.serving.chat import Conversation
from shoal.serving.errors import RequestError
from shoal.serving.sampling import Sampling
from shoal.serving.scheduler import ChatFormat, Engine, Scheduler, Served, ServerContext
from shoal.serving.text_format import Piece, TextFormat
from shoal.training.lm.chat_template import plain_chat
from shoal.training.lm.generation_settings import GenerationSettings
from shoal.training.lm.tokenizer import ByteTokenizer
from tests.node.chat_model import MODEL, chat_files
from tests.node.serving_fixtures import certify
from tests.support.fakes import StandIn


class Parrot(StandIn, real=Engine):
    """An engine that says "and", an escape sequence, and how long the prompt was."""

    def __init__(self) -> None:
        self.prompts: list[str] = []

    def can_write(self, sampling: Sampling) -> bool:
        return True

    async def write(
        self, prompt: Sequence[int], sampling: Sampling, *, stream: bool
    ) -> AsyncGenerator[Piece]:
        self.prompts.append(bytes(prompt).decode())
        yield Piece("and ", 1, 0)
        yield Piece("\x1b?", 2, 0, "stop")

    def retire(self) -> None:
        pass


def conversation(context_tokens: int = 1000) -> tuple[Conversation, Parrot]:
    engine = Parrot()
    settings = GenerationSettings.of({}, {"eos_token_id": 0}, vocabulary_size=256)
    served = Served(
        model=TextFormat(
            ByteTokenizer(), settings, vocabulary_size=256, context_tokens=context_tokens
        ),
        engine=engine,
        origin=Origin(height=1, root="", mesh=""),
        created=0,
        name="",
        chat=ChatFormat(plain_chat, begin=True),
    )
    given = ServerContext(
        current=lambda: served, run=asyncio.to_thread, clock=lambda: 0.0, chance=lambda: 0
    )
    return Conversation(Scheduler(given), {"temperature": 0.5}), engine


async def said(conversation: Conversation, text: str) -> str:
    return "".join([piece async for piece in conversation.ask(text)])


def test_it_remembers_what_was_said() -> None:
    talk, engine = conversation()
    assert asyncio.run(said(talk, "one")) == "and \N{REPLACEMENT CHARACTER}?"
    asyncio.run(said(talk, "two"))
    assert engine.prompts == [
        "user: one\nassistant:",
        "user: one\nassistant: and \x1b?\nuser: two\nassistant:",
    ]


def test_it_forgets_the_oldest_when_the_model_can_look_at_no_more() -> None:
    talk, engine = conversation(context_tokens=60)
    for text in ("one", "two", "three"):
        asyncio.run(said(talk, text))
    assert engine.prompts[2].startswith("user: two\n")
    with pytest.raises(RequestError, match="shorten the prompt"):
        asyncio.run(said(talk, "four" * 20))


def test_each_line_of_a_pipe_is_a_question_and_plain_text_can_be_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    files = chat_files(tmp_path / "files") | {"generation_config.json": b'{"max_new_tokens": 5}'}
    certify(tmp_path, 5, tokenizer=files, model=MODEL)
    monkeypatch.setattr("sys.stdin", io.StringIO("hello\n\n/new\nhello\n/quit\nhello\n"))
    # It holds for the whole process, and other tests read what is logged.
    monkeypatch.setattr("shoal.node.common.log.configure_logging", lambda **settings: None)
    assert main(["chat", str(tmp_path), "--temperature", "0"]) == 0
    one, same = capsys.readouterr().out.split("\n")[:-1]
    assert one == same != ""
    asked = ["generate", str(tmp_path), "--prompt", "hello", "--temperature", "0", "--tokens", "5"]
    assert main(asked) == 0
    assert capsys.readouterr().out == f"{one}\n"
    assert main([*asked, "--plain"]) == 0
    assert capsys.readouterr().out.startswith("hello")
