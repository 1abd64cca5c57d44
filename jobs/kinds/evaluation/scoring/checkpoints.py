"""Score checkpoints of built-in tasks and language models, record by record."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np
import torch

from shoal.analysis.scoring.fits import Scored, hash_of
from shoal.jobs.core.job import Job
from shoal.jobs.core.kind import ModelForm, form_of
from shoal.jobs.core.places import trained_rows
from shoal.jobs.core.site import DataCheck, Site
from shoal.jobs.kinds.evaluation.request import scoring_of
from shoal.jobs.kinds.evaluation.scoring.alone import train_alone
from shoal.jobs.models.draft import read_draft
from shoal.jobs.models.lineage import lineage
from shoal.node.common.errors import UserError
from shoal.node.settings.hub import local_data
from shoal.node.storage.genesis import Genesis, parse_document
from shoal.serving.open_model import open_checkpoint
from shoal.tables.table import Floats
from shoal.training.device import pick_device
from shoal.training.items import Item, keys_of, read_keys
from shoal.training.models.flat_model import FlatModel
from shoal.training.models.inspection import evaluating
from shoal.training.scores import EXACT_MATCH, MOMENTS, OF_ANSWERS, SIZE, Score, batched, totals_of
from shoal.training.settings import WorkloadSettings
from shoal.training.workload import Workload
from shoal.training.workloads import workload_of

# Any other metric is not a ratio of sums, so its mean over the records gets another name.
_RATIOS = {"loss", "accuracy", "exact_match", "rmse", "mae", "wer", "cer", *OF_ANSWERS}
# These depend on what a record's answers are, so some records may lack them.
_PARTIAL = {EXACT_MATCH, *OF_ANSWERS}
# A numerator and a denominator for each metric.
Fractions = dict[str, tuple[float, float]]


def score_checkpoints(
    site: Site, job: Job, checked: DataCheck, folders: Sequence[Path], *, alone: bool
) -> Scored:
    """Score the models on the same records; raises UserError or TrainingError.

    With `alone`, a model that this site trains by itself comes first.
    """
    source, jobs = local_data(checked.dataset.source), site.jobs_by_id()
    sources = [jobs[each.job] for each in scoring_of(job.proposal).models]
    geneses = [parse_document((each / "genesis.json").read_bytes()) for each in folders]
    if not all(each.workload.reads_data for each in geneses):
        raise UserError("an evaluation cannot score a custom task")
    readers = [*map(_reader, geneses, folders, strict=True)]
    torch.set_num_threads(int(checked.settings.get("train.threads", site.settings.train.threads)))
    trained = set[int]()
    for each in zip(sources, geneses, readers, strict=True):
        trained |= _trained(site, jobs, source, *each)
    read = [each.test_items(source) for each in readers]
    common = set.intersection(*({it.whole for it in items} for items, _ in read))
    unusable = max(skipped + sum(it.whole not in common for it in items) for items, skipped in read)
    solo, scorer, apart = None, _own_scorer(site, checked, sources), bool(job.proposal.epsilon)
    if alone:
        solo, keys = train_alone(site.place(sources[0]), source, site.place(job), scorer)
        trained |= keys
    records: dict[int, list[Item]] = {}
    usable = [each for each in read[0][0] if each.whole in common]
    # A record with one row that was trained on is not held out.
    seen = {each.record for each in usable if {each.inputs, each.record} & trained}
    for item in (each for each in usable if each.record not in seen):
        records.setdefault(item.record, []).append(item)
    chosen = readers[0].records_to_score([own for _, own in sorted(records.items())])
    # In a private evaluation, a record must have a value of its own.
    groups = batched(chosen, 1 if apart else readers[0].scored_together)
    units = [[it.whole for own in group for it in own] for group in groups]
    found = [_fractions(solo.workload, solo.model, read[0][0], units, apart=apart)] if solo else []
    del solo
    device = pick_device(checked.settings.get("train.device", site.settings.train.device))
    for number, (folder, (items, _)) in enumerate(zip(folders, read, strict=True)):
        base = checked.settings.get(f"base.{number}")
        workload, module = open_checkpoint(
            folder, Path(base) if base else None, compact=True, may_quantise=True, scorer=scorer
        )
        found.append(
            _fractions(workload, workload.scorer(module, device), items, units, apart=apart)
        )
        del workload, module
    return Scored(
        stacked([*zip(*found, strict=True)]),
        [hash_of(sorted(each.whole for each in own)) for own in chosen],
        sum(each.record in seen for each in usable),
        unusable,
    )


def stacked(units: Sequence[Sequence[Fractions]]) -> dict[str, Floats]:
    """Return each metric's fractions with the shape [units, models, 2].

    A unit that lacks one of the `_PARTIAL` metrics for any model adds nothing to it for all models.
    """
    if not units:
        return {}
    held = [set.intersection(*({*each} for each in unit)) for unit in units]
    names = set.intersection(*held) | (set.union(*held) & _PARTIAL)
    arrays = {name: np.zeros((len(units), len(units[0]), 2)) for name in sorted(names)}
    for at, unit in enumerate(units):
        for name in names & held[at]:
            arrays[name][at] = [each[name] for each in unit]
    return arrays


def _own_scorer(site: Site, checked: DataCheck, sources: Sequence[Job]) -> str:
    """Return the scorer that this site has named: for this job, for a model's, or for its node."""
    checks = (checked, *filter(None, map(site.data_check, reversed(sources))))
    named = (each.settings.get("train.scorer") for each in checks)
    return str(next(filter(None, named), site.settings.train.scorer))


def _reader(genesis: Genesis, folder: Path) -> Workload:
    values = {"model": genesis.model_config, "recipe": genesis.recipe, "tokenizer": str(folder)}
    return workload_of(WorkloadSettings(**values))  # type: ignore[arg-type]


def _trained(
    site: Site, jobs: Mapping[str, Job], source: str, job: Job, genesis: Genesis, reader: Workload
) -> set[int]:
    """Return the hashes of what a model and its ancestors have seen of this site's data."""
    runs, keys = {each.id: each for each in lineage(jobs, job.id)}, set[int]()
    for ancestor in genesis.origin:
        named = {it.id: it for it in jobs.values() if it.proposal.name == ancestor.job}
        runs |= named
        # A run outside these jobs may have used this very dataset.
        if not named:
            keys |= keys_of(reader.trained_items(source, reader.read(source)))
    for run in (each for each in runs.values() if site.id in each.participants):
        if (path := trained_rows(site.directory, run.id)).exists():
            keys |= read_keys(path)
            continue
        # A program, or an earlier version of Shoal, has left no hashes.
        if form_of(run) is not ModelForm.CHECKPOINTS:
            raise UserError(f"this site cannot tell which rows job {run.name} has used")
        checked = site.data_check(run)
        own = local_data(
            (checked.dataset if checked else site.dataset(run.proposal.dataset)).source
        )
        folder = Path(reader.settings.tokenizer)
        earlier = _reader(read_draft(run, site.place(run)), folder)
        keys |= keys_of(earlier.trained_items(own, earlier.read(own)))
    return keys


def _fractions(
    workload: Workload,
    model: FlatModel,
    items: Iterable[Item],
    units: Iterable[Sequence[int]],
    *,
    apart: bool,
) -> list[Fractions]:
    contents = {each.whole: each.content for each in items}
    with evaluating(model.module):
        of_units = [[contents[each] for each in unit] for unit in units]
        scores = workload.score_each(model, of_units, apart=apart)
        return [fractions_of(each, has_labels=workload.counts_labels) for each in scores]


def fractions_of(score: Score, *, has_labels: bool) -> Fractions:
    """Return the fractions of one record's score."""
    totals = totals_of(score)
    fractions = {
        name if name in _RATIOS else f"mean_{name}": (totals[f"sum/{name}"], weight)
        for name in score.means
        if name not in (*MOMENTS, "spearman") and not name.startswith(SIZE)
        for weight in [totals[f"weight/{name}"]]
    }
    if has_labels and "accuracy" not in fractions:
        fractions["micro_f1"] = 2 * totals["correct"], totals["predicted"] + totals["references"]
    return fractions
