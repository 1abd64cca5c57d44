"""hub:NAME as a new process asks for it, from a hub on this machine."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.genesis import load_genesis
from tests.node.mock_hub import MockHub, mock_hub
from tests.training.base_models import write_base

pytestmark = pytest.mark.slow

FILES = ("data/part-0.jsonl", "data/part-1.jsonl", "data/part-2.jsonl", "load.py")
PAGE = """---
configs:
- data_files:
  - split: train
    path: data/part-[01].jsonl
  - split: test
    path: data/part-2.jsonl
---
Texts that say where they are from.
"""


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[MockHub]:
    """A hub with the model org/tiny and the data set org/texts."""
    write_base(tmp_path / "hub" / "models" / "org" / "tiny")
    texts = tmp_path / "hub" / "datasets" / "org" / "texts"
    (texts / "data").mkdir(parents=True)
    for name in FILES:
        rows = [{"text": f"{name} {row} " * 9} for row in range(40)]
        (texts / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    (texts / "README.md").write_text(PAGE)
    with mock_hub(tmp_path / "hub") as hub:
        yield hub


def init(hub: MockHub, place: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "shoal.node", "init", str(place / "mesh"), "--nodes", "1", *words],
        env=hub.environment(place / "cache"),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_data_is_asked_for_and_its_training_split_arrives(hub: MockHub, tmp_path: Path) -> None:
    done = init(hub, tmp_path, "--data", "hub:org/texts")
    assert done.returncode == 0, done.stderr
    assert "only the training split and skipping data/part-2.jsonl;" in done.stderr
    cache = tmp_path / "cache" / "hub" / "datasets--org--texts" / "snapshots"
    assert sorted(each.name for each in cache.glob("*/*/*")) == ["part-0.jsonl", "part-1.jsonl"]
    assert load_settings(tmp_path / "mesh" / "node0").train.data == "hub:org/texts"


def test_a_model_is_asked_for_and_paths_are_asked_of_nobody(hub: MockHub, tmp_path: Path) -> None:
    done = init(hub, tmp_path, "--model", "hub:org/tiny", "--data", str(hub.root / "datasets"))
    assert done.returncode == 0, done.stderr
    genesis, _, _ = load_genesis(tmp_path / "mesh" / "node0" / "genesis")
    assert any(each.endswith("/model.safetensors") for each in hub.asked)

    hub.asked.clear()
    copy = str(hub.root / "models" / "org" / "tiny")
    again = tmp_path / "again"
    done = init(hub, again, "--model", copy, "--data", str(hub.root / "datasets"))
    assert done.returncode == 0, done.stderr
    assert hub.asked == []
    assert load_genesis(again / "mesh" / "node0" / "genesis")[0].anchor_root == genesis.anchor_root
