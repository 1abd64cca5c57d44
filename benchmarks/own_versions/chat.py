"""Alone, shared and own adapters of a chat model, at sites with different sources of MedQuAD."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

import shoal
from benchmarks.federated.datasets import Data, Example
from benchmarks.own_versions.nodes import JOB, nodes_in, train
from shoal.node.storage.base_model import own_base
from shoal.node.storage.own_versions import chosen_version, shared_model
from shoal.serving.open_model import open_checkpoint
from shoal.training.models.inspection import evaluating

MODEL, SITES, ROWS, TESTED = "hub:HuggingFaceTB/SmolLM2-135M-Instruct", 2, 72, 24


def _write(path: Path, examples: Sequence[Example]) -> None:
    rows = (
        {"messages": [*it.input, {"role": "assistant", "content": it.target}]} for it in examples
    )
    path.write_text("".join(f"{json.dumps(each)}\n" for each in rows), encoding="utf-8")


def _losses(model: Path, test: Path) -> torch.Tensor:
    """Return the loss per token of each answer."""
    workload, module = open_checkpoint(model, own_base(model, None))
    scorer, (items, _) = (
        workload.scorer(module, torch.device("cpu")),
        workload.test_items(str(test)),
    )
    with evaluating(module):
        return torch.tensor([workload.mean_loss(scorer, [each.content]) for each in items])


def measure(data: Data, place: Path) -> Iterator[dict[str, Any]]:
    """Yield each site's losses on further questions of its source, and their standard errors."""
    sources = sorted({each.group for each in data.test})[:SITES]
    if not place.exists():
        place.mkdir(parents=True)
        for index, source in enumerate(sources):
            _write(place / f"site{index}.jsonl", [it for it in data.owned if it.group == source])
            _write(place / f"test{index}.jsonl", [it for it in data.test if it.group == source])
        allowed = f"policy.allowed_models={MODEL}"
        options = {"model": MODEL, "lora": True, "epochs": 1}
        train(place, "site{index}.jsonl", SITES, "--set", allowed, **options)
    for index, (source, node) in enumerate(zip(sources, nodes_in(place), strict=True)):
        job, test = node / "jobs" / JOB, place / f"test{index}.jsonl"
        how = shoal.adapt(job, alone=True)["text"]
        models = {name: chosen_version(job, name)[0] for name in ("alone", "own")}
        losses = {
            n: _losses(it, test) for n, it in (models | {"shared": shared_model(job)}).items()
        }
        figures = {name: float(each.mean()) for name, each in losses.items()}
        for name in ("alone", "shared"):
            figures[f"error against {name}"] = (
                float((losses["own"] - losses[name]).std()) / TESTED**0.5
            )
        yield {"site": source, "how": how, **figures}
