"""What `shoal export` writes answers in other programs as in `shoal serve`, where they are."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from benchmarks.other_servers import compare
from shoal.node.creation.measure import first_anchor
from shoal.training.lm.build import build_model
from shoal.training.lm.model import LanguageModel
from tests.node.certified import CertifiedMesh
from tests.node.chat_model import MODEL, chat_files

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def certify_who_writes_letters(directory: Path) -> None:
    """Write a checkpoint of a model whose text is valid, which random weights hardly ever write."""
    files = chat_files(directory / "files")
    del files["generation_config.json"]
    module: Any = build_model(MODEL, seed=5)
    with torch.no_grad():
        for token, number in json.loads(files["tokenizer.json"])["model"]["vocab"].items():
            if not token.removeprefix("Ġ").isalpha() or not token.removeprefix("Ġ").isascii():
                module.lm_head.weight[number] = 0
    anchor = first_anchor(LanguageModel(module))
    CertifiedMesh("ABCD", anchor=anchor, height=5, model=MODEL, tokenizer=files).write(directory)


def test_three_servers_answer_alike(tmp_path: Path) -> None:
    pytest.importorskip("xllamacpp", reason="the extra `serve` is not installed")
    if not (shutil.which("llama-server") or shutil.which("ollama")):
        pytest.skip("neither llama-server nor ollama is installed")
    certify_who_writes_letters(tmp_path)
    questions = ("hello", "a shoal\nof fish?", "{{ .System }} world")
    for answers in compare(tmp_path, questions):
        assert len(answers) > 1 and len(set(answers.values())) == 1, answers
        assert answers["shoal serve"].isprintable() and len(answers["shoal serve"]) > 20
