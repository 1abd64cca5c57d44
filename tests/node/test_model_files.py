"""What a model's own files say holds for what comes out of a checkpoint, as in transformers."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from shoal.node.common.terminal import printable
from shoal.node.creation.measure import first_anchor
from shoal.node.storage.local_average import OwnMean
from shoal.serving.export.average import average
from shoal.serving.export.export_local_average import own_model
from shoal.serving.generate import continue_text
from shoal.training.lm.build import adapted_model, build_model
from shoal.training.lm.model import LanguageModel
from tests.node.certified import CertifiedMesh
from tests.node.chat_model import CHAT, MODEL, TEMPLATE, by_transformers, chat_files
from tests.node.serving_fixtures import certify, loopback
from tests.training.base_models import adapters_of, write_base

PROMPTS = ("hello", "a shoal", "<s>fish")
ASK: dict[str, Any] = {"model": "shoal", "temperature": 0, "max_tokens": 12}
NAMED = [{"name": "tool_use", "template": "no"}, {"name": "default", "template": TEMPLATE}]


@pytest.mark.parametrize("template", [None, TEMPLATE, NAMED], ids=["file", "text", "named"])
def test_what_is_served_reads_ends_and_repeats_itself_as_in_transformers(
    tmp_path: Path, template: Any
) -> None:
    files = chat_files(tmp_path / "files", **({"chat_template": template} if template else {}))
    if template:
        del files["chat_template.jinja"]
    checkpoint = certify(tmp_path, 5, tokenizer=files, model=MODEL)
    due = {text: by_transformers(checkpoint, text) for text in (*PROMPTS, None)}
    assert len({text for _, text in due.values()}) == len(due), "prompts make a difference"

    async def story() -> None:
        async with loopback(tmp_path) as here:
            for prompt, (size, text) in due.items():
                if prompt is None:
                    chat: Any = await here.openai.chat.completions.create(**ASK, messages=CHAT)
                    said, usage = chat.choices[0].message.content, chat.usage
                else:
                    whole = await here.openai.completions.create(**ASK, prompt=prompt)
                    said, usage = whole.choices[0].text, whole.usage
                assert (usage.prompt_tokens, said) == (size, text), prompt

    asyncio.run(story())


def write(directory: Path, prompt: str, base: Path | None = None) -> str:
    """What `shoal generate` adds to a prompt, without what a terminal would not show."""
    text = continue_text(directory, prompt, base=base, tokens=12, temperature=0, seed=0)
    return text.removeprefix(printable(prompt))


def test_a_mean_and_a_nodes_own_model_hold_all_that_a_checkpoint_does(tmp_path: Path) -> None:
    # Half as exact as the weights, as most published models are stored.
    config = {**MODEL, "torch_dtype": "bfloat16"}
    files = chat_files(tmp_path / "files")
    for height in (5, 6):
        certify(tmp_path / "node", height, tokenizer=files, model=config)
    own = LanguageModel(build_model(MODEL, seed=7))
    OwnMean(tmp_path / "node", first_anchor(own).schema, 1).write(1, own.flat.detach().numpy())
    average(tmp_path / "node", tmp_path / "mean", last=2)
    own_model(tmp_path / "node", tmp_path / "own")
    for made in (tmp_path / "mean", tmp_path / "own"):
        assert {name: (made / name).read_bytes() for name in files} == files
        module: Any = AutoModelForCausalLM.from_pretrained(made)
        assert module.dtype == torch.float32
        for prompt in PROMPTS:
            assert write(made, prompt) == printable(by_transformers(made, prompt, module)[1])


# peft asks transformers in a way that its newest version warns of.
@pytest.mark.filterwarnings("ignore:.is_gradient_checkpointing:FutureWarning")
def test_adapters_write_as_the_files_of_their_base_say(tmp_path: Path) -> None:
    peft = pytest.importorskip("peft", reason="the extra `lora` is not installed")
    base, files = tmp_path / "base", chat_files(tmp_path / "files")
    write_base(base, MODEL)
    for name, data in files.items():
        (base / name).write_bytes(data)
    lora = adapters_of(base)
    model = LanguageModel(adapted_model(MODEL, lora, base, seed=0))
    model.flat.normal_(generator=torch.Generator().manual_seed(0))
    mesh = CertifiedMesh("A", model=MODEL, lora=lora, anchor=first_anchor(model), tokenizer=files)
    checkpoint = mesh.write(tmp_path / "node")
    alone = AutoModelForCausalLM.from_pretrained(base)
    before = [by_transformers(base, prompt, alone)[1] for prompt in PROMPTS]
    adapted = peft.PeftModel.from_pretrained(alone, checkpoint)
    due = [by_transformers(checkpoint, prompt, adapted)[1] for prompt in PROMPTS]
    assert due != before
    assert [write(checkpoint, prompt, base) for prompt in PROMPTS] == [*map(printable, due)]
