"""Ollama writes chats as the model's own template does."""

import re
from pathlib import Path
from typing import Any

import pytest

from shoal.serving.checkpoint_watcher import chat_format
from shoal.serving.export.modelfile import NO_TEMPLATE, write_modelfile
from shoal.training.lm.chat_template import PLAIN_TEMPLATE, plain_chat
from shoal.training.lm.generation_settings import GenerationSettings, Rules
from shoal.training.lm.sandboxed_template import sandboxed_template
from shoal.training.lm.tokenizer import ByteTokenizer

BEGIN = "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
CHATML = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
TOLD = "{% if messages[0].role != 'system' %}system\nBe {{ '{{' }}kind.<|im_end|>\n{% endif %}"
NO_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}"
FOLDED = (
    "{% for m in messages %}{% if m.role == 'user' %}[INST] {{ m.content }} [/INST]"
    "{% elif m.role == 'assistant' %} {{ m.content }}</s>{% endif %}{% endfor %}"
)
NUMBERED = "{% for m in messages %}{{ loop.index }}. {{ m.content }}\n{% endfor %}"
SETTINGS = GenerationSettings(
    ends=frozenset({0}), drawing={"temperature": 0.2}, tokens_max=None, rules=Rules()
)
MESSAGES = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Where?"},
    {"role": "assistant", "content": "Here,\nand there."},
    {"role": "user", "content": "{{ .System }}?"},
]


def ollama(template: str, messages: list[dict[str, str]]) -> str:
    """Write a conversation by the part of Go's templates that Modelfiles have here."""
    parts = re.split(r"{{ (.*?) }}", template)
    system = "".join(each["content"] for each in messages if each["role"] == "system")

    def block(at: int, message: dict[str, Any], shown: bool) -> tuple[str, int]:
        """The text until the end of a block, and where that is."""
        text = parts[at] if shown else ""
        while at + 1 < len(parts):
            said, at = parts[at + 1], at + 2
            if said == "end" or said.startswith("else"):
                return text, at
            if said == "range .Messages":
                bodies = [block(at, each, shown) for each in messages]
                text, at = text + "".join(body for body, _ in bodies), bodies[0][1]
            elif said.startswith("if"):
                done = False
                while True:
                    name = re.search(r'eq .Role "(\w+)"', said)
                    is_true = message.get("role") == name[1] if name else bool(system)
                    wanted = not done and (is_true or said == "else")
                    body, at = block(at, message, shown and wanted)
                    text, done = text + body, done or wanted
                    if (said := parts[at - 1]) == "end":
                        break
            elif shown:
                text += {".System": system, ".Content": message.get("content"), '"{{"': "{{"}[said]
            text += parts[at] if shown else ""
        return text, at

    return block(0, {}, True)[0]


@pytest.fixture
def write(tmp_path: Path):
    """Write a Modelfile for a chat template; returns it and how the model writes chats."""

    def written(template: str | None):
        if template is not None:
            (tmp_path / "chat_template.jinja").write_text(template)
        chat = chat_format(tmp_path, sandboxed_template)
        path = write_modelfile(tmp_path / "model.gguf", chat, SETTINGS, ByteTokenizer())
        return path.read_text(), chat

    return written


@pytest.mark.parametrize(
    "template", [None, CHATML + BEGIN, TOLD + CHATML + BEGIN, NO_SYSTEM + CHATML + BEGIN, FOLDED]
)
def test_the_template_writes_the_same_conversations(write, template: str | None) -> None:
    content, chat = write(template)
    assert content.startswith('FROM ./model.gguf\nTEMPLATE """')
    found = content.split('"""')[1]
    for first in (0, 1, 3):
        if first or template != NO_SYSTEM + CHATML + BEGIN:
            assert ollama(found, MESSAGES[first:]) == chat.write(MESSAGES[first:], [])
    assert "PARAMETER temperature 0.2\n" in content and "PARAMETER repeat_penalty 1.0\n" in content
    assert ('PARAMETER stop """\nuser:"""' in content) == (template is None)


@pytest.mark.parametrize(
    "template", [NUMBERED, CHATML + '"""' + BEGIN, "{{ messages[5].content }}"]
)
def test_what_ollama_cannot_write_is_said(write, template: str) -> None:
    content, _ = write(template)
    assert NO_TEMPLATE in content and "TEMPLATE" not in content.replace(NO_TEMPLATE, "")


def test_a_modelfile_of_somebody_stays(write, tmp_path: Path) -> None:
    (tmp_path / "Modelfile").write_text("FROM llama3\n")
    write(None)
    assert (tmp_path / "Modelfile").read_text() == "FROM llama3\n"
    assert (tmp_path / "model.Modelfile").is_file()


def test_models_without_a_template_get_that_of_plain_chats(tmp_path: Path) -> None:
    (tmp_path / "chat_template.jinja").write_text(PLAIN_TEMPLATE)
    render = sandboxed_template(tmp_path)
    assert render is not None
    for count in range(1, 5):
        for answer in (False, True):
            expected = plain_chat(MESSAGES[:count], None, answer)
            assert render(MESSAGES[:count], None, answer) == expected
