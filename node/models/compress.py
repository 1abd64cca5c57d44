"""`shoal compress`: a smaller model from a larger one, as a directory that other programs open.

In this order: smaller sizes, low-rank factors, zeros, distillation from the parent, fewer bits.
With a size to reach, the finest precision that reaches it is taken, and where none does, hidden
values, neurons and heads leave until the file fits.
"""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from shoal.node.common.errors import UserError
from shoal.node.common.progress import report_progress
from shoal.node.common.terminal import duration
from shoal.node.models.average import appearing_whole, require_new
from shoal.node.models.compress_files import DTYPES, write_model
from shoal.node.models.compress_parent import Parent, copy_of, open_parent
from shoal.node.models.compress_size import fitted
from shoal.node.models.gguf_writer import PRECISIONS, architecture_of
from shoal.node.models.model_files import by_usual_names
from shoal.node.models.open_model import open_model
from shoal.node.settings.data_sources import token_cache
from shoal.node.settings.hub import local_data
from shoal.node.settings.node_settings import CONFIG_NAME, TrainSettings, load_settings
from shoal.node.verify.compressed import FACTS
from shoal.training.compress import low_rank, structured, zeros
from shoal.training.compress.distil import distil
from shoal.training.compress.structured import Sizes
from shoal.training.data import Corpus, load
from shoal.training.device import pick_device
from shoal.training.evaluate import held_out_loss
from shoal.training.flat_model import FlatModel

BUILTIN = "builtin:0/1"
BATCH, SEQUENCE = 8, 256
# Batches that show what matters in a model, and that measure its loss.
SHOWN, MEASURED = 2, 2
# For distillation, unless its steps are given.
SECONDS = 120.0
# Sequences in its steps: fewer in those of large models, or they would take a minute each, and few
# fit into the time.
LARGE, LARGE_BATCH = 30_000_000, 2
# A model that has lost less, in nats per token, has nothing to learn from its parent.
NOTHING_LOST = 0.01
# For each parameter, if nothing is asked for: fewer bits alone reach it, even where most are in
# embeddings, which keep eight and a half.
USUAL_BYTES = 1.1
# A header does not count as a missed size.
ROUNDING = 1.005


@dataclass(frozen=True, slots=True, kw_only=True)
class CompressOptions:
    """What to do. Shares are of the parameters, or of the values in the matrices for zeros.

    size: bytes to reach as a function of the parent's, or None for exactly the other steps; without
    any, for a byte a parameter.
    precision: None for the finest that reaches `size`. steps: of distillation; None for as many as
    take two minutes, if the model has lost anything.
    """

    size: Callable[[int], float] | None = None
    precision: str | None = None
    prune: float = 0.0
    low_rank: float = 0.0
    zeros: float = 0.0
    steps: int | None = None


@dataclass(frozen=True, slots=True)
class Compressed:
    """What `shoal compress` has written. facts: those of compressed.json."""

    directory: Path
    file: Path
    facts: Mapping[str, Any]


def compress(
    directory: Path,
    target: Path,
    wanted: CompressOptions,
    *,
    data: str | None = None,
    base: Path | None = None,
    trust: bytes | None = None,
    device: str = "auto",
    seed: int = 0,
) -> Compressed:
    """Write a smaller model to `target`, a directory that does not exist yet.

    directory, base, trust: as in `open_parent`. data: local text, by default that of the node, or
    else the built-in one. Raises UserError, TrainingError, and Refused if the proof fails.
    """
    require_new(target)
    known = tuple(dict.fromkeys([*DTYPES, *PRECISIONS]))
    if wanted.precision not in (None, *known):
        raise UserError(f"there is no precision {wanted.precision}; use {', '.join(known)}")
    parent = open_parent(directory, base, trust, pick_device(device))
    if wanted.precision in PRECISIONS[1:]:
        # What llama.cpp cannot run is refused before all the work.
        module: Any = parent.model.module
        architecture_of(by_usual_names(module.config.to_dict()))
    if parent.model.mask_token is not None:
        raise UserError("masked models cannot be compressed yet, only those that write text")
    source = data or own_text(directory, parent)
    corpus = _read(source, parent, target)
    sequence = min(SEQUENCE, parent.model.context_length or SEQUENCE)
    corpus.require(sequence=sequence, vocabulary_size=parent.model.vocabulary_size)
    texts = [
        corpus.batch(seed=seed, round=1, step=step, batch=BATCH, sequence=sequence)
        for step in range(SHOWN)
    ]

    def loss(model: FlatModel) -> float:
        report_progress("measuring")
        size: dict[str, Any] = {"batches": MEASURED, "batch": BATCH, "sequence": sequence}
        marks = corpus.held_out_marks
        return held_out_loss(model, model.flat, corpus.held_out, marks=marks, **size)

    model, config, precision, recipe = _smaller(parent, wanted, texts)
    of_parent = loss(parent.model)
    is_worse = model is not parent.model and loss(model) > of_parent + NOTHING_LOST
    if wanted.steps or (is_worse and wanted.steps is None):
        if model is parent.model:
            raise UserError("only bits are removed, so there is nothing to distil; omit --steps")
        batch = LARGE_BATCH if model.size > LARGE else BATCH
        done = distil(
            model,
            parent.model,
            corpus,
            steps=wanted.steps,
            seconds=SECONDS,
            batch=batch,
            sequence=sequence,
            seed=seed,
            told=_report_distillation,
        )
        text = source if source.startswith(("builtin", "hub:")) else "local text"
        recipe.append(
            f"{done.steps} steps of distillation on {text}, {batch} x {sequence} tokens each, seed "
            f"{seed}: {done.loss:.3f} nats per token from its parent"
        )
    zeros.make_permanent(model.module)
    recipe.append(f"weights in {precision}")
    of = _parent_facts(parent)
    with appearing_whole(target) as made:
        report_progress("writing")
        names = {"general.name": target.name, "shoal.compressed": "; ".join(recipe)}
        names |= {f"shoal.parent.{name}": str(value) for name, value in (of or {}).items()}
        on_cpu = FlatModel(model.module, torch.device("cpu"))
        file = write_model(made, on_cpu, config, parent.tokenizer, parent.files, precision, names)
        with file.open("rb") as content:
            digest = hashlib.file_digest(content, "sha256").hexdigest()
        # Of the very file, as everybody opens it.
        opened = FlatModel(open_model(made)[0].module, parent.model.device)
        losses = {"parent": of_parent, "here": loss(opened)}
        facts = {
            "parent": of,
            "recipe": recipe,
            "bytes": {"parent": parent.bytes, "here": file.stat().st_size},
            "parameters": {"parent": parent.model.size, "here": on_cpu.size},
            "held_out_loss": {name: round(each, 4) for name, each in losses.items()},
            "sha256": {file.name: digest},
        }
        (made / FACTS).write_text(json.dumps(facts, indent=2) + "\n", encoding="utf-8")
    return Compressed(target, target / file.name, facts)


def _smaller(
    parent: Parent, wanted: CompressOptions, texts: Sequence[Any]
) -> tuple[FlatModel, Mapping[str, Any], str, list[str]]:
    """Return a smaller model, its configuration, the precision to write it in, and what was done.

    It is the parent's own model if nothing had to change.
    """
    model, config, recipe = parent.model, parent.config, list[str]()
    precision, sizes = wanted.precision or "f32", None
    limit = None if wanted.size is None else wanted.size(parent.bytes) * ROUNDING
    if wanted == CompressOptions(steps=wanted.steps):
        limit = USUAL_BYTES * model.size
    if limit is not None:
        precision, sizes = fitted(parent, limit, wanted.precision)
    elif wanted.prune:
        sizes = structured.fitting(model, config, int((1 - wanted.prune) * model.size))
    if sizes is not None:
        report_progress("choosing what to keep")
        recipe.append(_kept(sizes, Sizes.of(config)))
        tensors = structured.prune(model, config, sizes, texts)
        config = sizes.within(config)
        model = copy_of(config, tensors, model.device)
    if (wanted.low_rank or wanted.zeros) and model is parent.model:
        # The parent itself is the teacher.
        model = copy_of(config, dict(model.module.named_parameters()), model.device)
    if wanted.low_rank:
        if precision not in DTYPES:
            raise UserError(f"{precision} files have no low-rank factors; use bf16 or f32")
        report_progress("splitting matrices")
        ranks = low_rank.factorise(model, int((1 - wanted.low_rank) * model.size), texts)
        model, config = FlatModel(model.module, model.device), low_rank.configuration(config, ranks)
        least, most = min(ranks.values(), default=0), max(ranks.values(), default=0)
        recipe.append(f"{len(ranks)} matrices as factors of ranks from {least} to {most}")
    if wanted.zeros:
        report_progress("choosing zeros")
        zeros.set_zeros(model, wanted.zeros, texts)
        model = FlatModel(model.module, model.device)
        recipe.append(f"{wanted.zeros:.0%} of the values in each matrix are zero")
    return model, config, precision, recipe


def _kept(sizes: Sizes, before: Sizes) -> str:
    kinds = {"hidden": "hidden values", "neurons": "neurons", "groups": "groups of heads"}
    parts = [
        f"{getattr(sizes, kind)} of {getattr(before, kind)} {name}" for kind, name in kinds.items()
    ]
    return f"kept {', '.join(parts)} in each layer"


def _read(source: str, parent: Parent, target: Path) -> Corpus:
    """The text of a source, as a node would read it."""

    def told(done: int, of: int) -> None:
        report_progress(f"reading {source}, MB", done // 10**6, of // 10**6)

    cache = token_cache(TrainSettings(), target.parent)
    return load(local_data(source), parent.tokenizer, cache=cache, tell=told)


def own_text(directory: Path, parent: Parent) -> str:
    """The text that a node's directory names; raises UserError if the mesh promises privacy."""
    if not (directory / CONFIG_NAME).is_file():
        return BUILTIN
    if parent.proof is not None and parent.proof.privacy is not None:
        raise UserError(
            "this mesh promises privacy for each record, and the result would learn from this "
            "node's own; name text that may be known with --data, like builtin:0/1"
        )
    return load_settings(directory).train.data


def _parent_facts(parent: Parent) -> dict[str, Any] | None:
    if parent.proof is None:
        return None
    record = parent.proof.record
    root = record.anchor_root.hex()
    return {"mesh": parent.proof.mesh_id.hex(), "height": record.height, "root": root}


def _report_distillation(done: int, of: int, loss: float, left: float) -> None:
    what = f"distilling, {loss:.3f} nats from its parent, {duration(left)} left; Ctrl-C ends it"
    report_progress(what, done, of)
