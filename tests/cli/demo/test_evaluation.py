"""The comparison must be fair: a shard alone differs from its node in nothing but the mesh."""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.cli.demo import evaluation
from shoal.cli.demo.evaluation import evaluate, evaluation_progress
from shoal.cli.demo.report import Losses
from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import document_settings
from shoal.node.storage.genesis import Genesis
from tests.support.fakes import fake

PARAMETERS = MeshParameters(
    local_steps=8, learning_rate=0.002, muon_scale=4.0, warmup_tokens=100, schedule_tokens=1000
)


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    def prepare(node: Path, scratch: Path) -> tuple[Any, Path]:
        scratch.mkdir(exist_ok=True)
        return fake(Genesis, parameters=PARAMETERS, model_config={"a": 1}), scratch / "start"

    monkeypatch.setattr(evaluation, "_prepare", prepare)
    made = [tmp_path / f"node{index}" for index in range(4)]
    for index, node in enumerate(made):
        node.mkdir()
        values = {"train.data": f"builtin:{index}/4", "train.seed": 100 + index, "train.batch": 4}
        (node / "node.toml").write_text(document_settings(values))
    return made


def test_each_shard_alone_gets_its_nodes_text_seed_steps_and_learning_rates(
    nodes: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs: dict[str, Mapping[str, Any]] = {}
    hands: list[list[str]] = []
    measured = {"mesh": 2.1, "start": 5.5, "solo0": 2.5, "solo1": 2.4, "solo2": 2.6, "solo3": 2.3}

    async def run(hand: Mapping[str, Any], log: Path) -> dict[str, dict[str, Any]]:
        hands.append(list(hand))
        runs.update(hand)
        return {name: {"loss": measured.get(name), "text": "goes on"} for name in hand}

    monkeypatch.setattr(evaluation, "_run", run)
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    losses, sample = asyncio.run(
        evaluate(nodes=nodes, checkpoint=tmp_path, scratch=tmp_path / "scratch", rounds=3)
    )
    assert runs.keys() == {"mesh", "start", "sample", "solo0", "solo1", "solo2", "solo3"}
    assert [sum(name.startswith("solo") for name in hand) for hand in hands] == [2, 2]
    for index in range(4):
        alone = runs[f"solo{index}"]
        assert alone["data"] == f"builtin:{index}/4"
        assert alone["seed"] == 100 + index
        assert alone["steps"] == 24
        assert alone["tokens_per_step"] == 4 * 4 * 128, "the mesh's schedule"
        assert alone["weights"] == runs["start"]["weights"]
        assert alone["muon_scale"] == 4.0, "the mesh's optimiser"
    assert "steps" not in runs["mesh"]
    assert runs["mesh"]["weights"] == str(tmp_path / "model.safetensors")
    sources = [f"builtin:{index}/4" for index in range(4)]
    assert all(settings["evaluate"] == sources for settings in runs.values())
    assert len({settings["eval_batches"] for settings in runs.values()}) == 1
    assert losses == Losses(mesh=2.1, start=5.5, solo=(2.5, 2.4, 2.6, 2.3))
    assert sample.endswith("goes on")


@pytest.mark.slow
def test_a_comparison_that_fails_says_why_in_the_programs_own_words(
    nodes: list[Path], tmp_path: Path
) -> None:
    # There is no tokenizer beside the checkpoint, which the real program finds out.
    with pytest.raises(UserError, match=r"tokenizer\.json"):
        asyncio.run(
            evaluate(nodes=nodes, checkpoint=tmp_path, scratch=tmp_path / "scratch", rounds=1)
        )


def test_progress_is_what_the_programs_printed_last(tmp_path: Path) -> None:
    assert evaluation_progress(tmp_path / "missing") == "starting"
    (tmp_path / "0.log").write_text(
        "some warning\nsolo0: step 64/256  loss 2.5\nsolo0: step 128/256  loss 2.1\n"
    )
    (tmp_path / "1.log").write_text("solo2: step 64/256  loss 2.5\n")
    assert evaluation_progress(tmp_path) == "steps 128 0 64 of 256"
