"""A site's copies of released models, which outlive the files of their jobs. All calls block."""

import json
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.jobs.core.job import Job
from shoal.jobs.core.kind import ModelForm, form_of
from shoal.jobs.core.records import Decline, Stop
from shoal.jobs.core.site import Site
from shoal.jobs.core.store import Store
from shoal.jobs.kinds.evaluation.results import signed_evaluations
from shoal.jobs.releases.release import Release
from shoal.node.common.atomic_files import locked, settle, write_durably
from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import CONFIG_NAME, write_settings
from shoal.node.storage.checkpoint_dirs import CARD, chosen_checkpoint, complete_checkpoint, kept
from shoal.node.storage.proofs import prove
from shoal.node.storage.releases import MODELS, discard, file_facts, install, released_files, share
from shoal.node.storage.results import open_fit
from shoal.node.verify.agreement import CERTIFICATE, RESULT, verify_result
from shoal.node.verify.formats import Refused
from shoal.node.verify.release import EVALUATIONS, FIT, HISTORY, Step, history_bytes, read_history


def releases_in(store: Store, site: Site) -> dict[str, Release]:
    """Return the releases that a site has records of, by name."""
    found = sorted(store.release_records().items())
    return {name: Release(name, records, site.id) for name, records in found}


def place_of(site: Site, name: str) -> Path:
    """Return the directory of a release."""
    return site.directory / MODELS / name


def model_of(site: Site, job: Job, height: int | None) -> dict[str, Any]:
    """Describe a finished job's model for a step; raises UserError."""
    if not job.has_finished(site.id):
        why = "has not finished here" if site.id in job.participants else "did not run at this site"
        raise UserError(f"job {job.name} {why}; only a site that finished a job can propose it")
    place = site.place(job)
    if (place / RESULT).is_file() and form_of(job) in (ModelForm.FIT, None):
        if height is not None:
            raise UserError(f"job {job.name} is an analysis, so --checkpoint does not apply")
        open_fit(place)
        size, root = file_facts(place / RESULT)
        facts = {"task": FIT, "height": 0, "root": root, "size": size + len(_certificate(job))}
    elif not (place / "checkpoints").is_dir():
        raise UserError(f"this site has no model of job {job.name}; propose it at another site")
    else:
        chosen = chosen_checkpoint(place) if height is None else _checkpoint(place, height)
        record = prove([chosen], None)[0].record
        facts = {
            "task": _task(json.loads((chosen / "config.json").read_bytes())),
            "height": record.height,
            "root": record.anchor_root.hex(),
            "size": sum(each.stat().st_size for each in released_files(chosen)),
        }
    sites = {each: accepted.name for each, accepted in job.participants.items()}
    return {"job": job.id, "job_name": job.proposal.name, "sites": sites, **facts}


def _task(config: Mapping[str, Any]) -> str:
    from shoal.training.workloads import describe, with_known_loss

    described = describe(with_known_loss(config))
    return (described.task or described.pipeline or "program")[:64]


def _checkpoint(place: Path, height: int) -> Path:
    if not (found := complete_checkpoint(place / "checkpoints" / str(height))).is_dir():
        raise UserError(f"{place} does not store checkpoint {height}")
    return found


def _certificate(job: Job) -> bytes:
    """Return the records that prove a result, without the reasons that sites gave each other."""
    needed = (
        it
        for it in job.history
        if it.author in job.participants or it.author == job.proposer
        if not isinstance(it.body, Decline | Stop)
    )
    return json.dumps([each.to_json() for each in needed], indent=1).encode()


def copy_version(site: Site, job: Job, step: Step) -> None:
    """Copy a step's model from its job's files, unless it is there already; raises UserError."""
    directory, place = place_of(site, step.content["name"]), site.place(job)
    directory.mkdir(parents=True, exist_ok=True)
    draft = directory / f".{step.folder}.new"
    with locked(directory):
        if not (directory / step.folder).is_dir():
            shutil.rmtree(draft, ignore_errors=True)
            try:
                _fill(draft, place, job, step)
                files = (each for each in sorted(draft.rglob("*")) if each.is_file())
                install(
                    draft, step, {it.relative_to(draft).as_posix(): file_facts(it) for it in files}
                )
            finally:
                shutil.rmtree(draft, ignore_errors=True)
        # For exports. It is not in the listing, so followers do not get it.
        if (place / CARD).is_file() and not (directory / step.folder / CARD).exists():
            share(place / CARD, directory / step.folder / CARD)
        # The base model and the task's code are this site's own choice.
        settings = check.settings if (check := site.data_check(job)) else {}
        own = {name: settings[name] for name in ("train.base", "train.task") if settings.get(name)}
        if own and not (directory / step.folder / CONFIG_NAME).exists():
            write_settings(directory / step.folder, own)


def _fill(draft: Path, place: Path, job: Job, step: Step) -> None:
    if step.model["task"] == FIT:
        if not (place / RESULT).is_file():
            raise UserError(f"this site has no result of job {job.name}")
        share(place / RESULT, draft / RESULT)
        (draft / CERTIFICATE).write_bytes(_certificate(job))
        return
    with kept([source := _checkpoint(place, step.model["height"])]):
        for each in released_files(source):
            share(each, step.place(draft) / each.relative_to(source))


def keep_copies(site: Site) -> list[tuple[Job, Step]]:
    """Bring the releases' directories up to date. Returns the versions that only others have."""
    with site.store() as store:
        releases = releases_in(store, site).values()
        jobs = {each.id: each for each in store.jobs()} if releases else {}
    evaluations = [*signed_evaluations(site, jobs.values())]
    missing = []
    for release in releases:
        wanted = {each.folder: each for each in (*release.history, *release.open)}
        for step in wanted.values():
            if (job := jobs.get(step.model["job"])) and site.id in job.participants:
                try:
                    copy_version(site, job, step)
                except UserError:
                    missing.append((job, step))
        _keep_history(directory := place_of(site, release.name), release)
        roots = {step.model["root"] for step in wanted.values() if directory.is_dir()}
        for job, result, _ in evaluations:
            if any(model.root in roots for model in result.models):
                _keep_evaluation(directory, site.place(job), job)
    return missing


def _keep_evaluation(directory: Path, place: Path, job: Job) -> None:
    kept_as, draft = directory / EVALUATIONS / job.id, directory / EVALUATIONS / ".new"
    with locked(directory), suppress(Refused, FileNotFoundError):
        if not kept_as.is_dir():
            draft.mkdir(parents=True, exist_ok=True)
            write_durably(draft / RESULT, (place / RESULT).read_bytes())
            write_durably(draft / CERTIFICATE, _certificate(job))
            verify_result(draft)
            settle(draft, kept_as)


def _keep_history(directory: Path, release: Release) -> None:
    history, stored = release.history, list[Step]()
    if not (history or directory.is_dir()):
        return
    directory.mkdir(parents=True, exist_ok=True)
    with locked(directory):
        with suppress(Refused):
            stored = read_history(directory)
        # While a lost jobs.db fills up again, it has only the older steps.
        is_behind = bool(stored) and (not history or stored[-1].number > history[-1].number)
        if is_behind and (not history or history[0].id == stored[0].id):
            return
        if history and history_bytes(history) != history_bytes(stored):
            write_durably(directory / HISTORY, history_bytes(history))
        needed = {each.folder for each in (*history, *release.open)}
        discard(directory / it.folder for it in release.proposals if it.folder not in needed)
