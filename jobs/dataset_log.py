"""The operator's log of what a site has disclosed: its recorded sums, and the jobs that it ran."""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from shoal.analysis.memory import DisclosedSums
from shoal.analysis.scoring.request import HIDDEN, OPEN
from shoal.jobs.core.budgets import total_of
from shoal.jobs.core.consent import request_of
from shoal.jobs.core.datasets import names_of_data
from shoal.jobs.core.job import Job
from shoal.jobs.core.site import Site
from shoal.jobs.kinds.analysis.disclosed_sums import shelf_of
from shoal.jobs.kinds.evaluation.outcome import read_findings
from shoal.jobs.kinds.evaluation.owners import scoring_of
from shoal.node.common.clock import time_text
from shoal.node.common.errors import DamagedError, UserError
from shoal.tables.errors import TableError

Entry = dict[str, Any]


def entries(site: Site, dataset: str = "") -> list[Entry]:
    """Return an entry for each job that started here, oldest first; raises UserError."""
    disclosures = _disclosures(site)
    with site.store() as store:
        jobs = {each.id: each for each in store.jobs() if site.id in each.participants}
    # Either record may have been lost, or be older than the other.
    found = [
        _entry(site, jobs.get(each), disclosures.get(each)) for each in jobs.keys() | disclosures
    ]
    found.sort(key=lambda each: (each["time"], each["job"]))
    for count, each in enumerate(found, start=1):
        names = names_of_data(site.directory, each["dataset"]) if each["epsilon"] else ()
        so_far = (
            jobs[it["id"]] for it in found[:count] if it["epsilon"] and it["dataset"] in names
        )
        each["total_epsilon"] = total_of(site, so_far) if each["epsilon"] else None
    if dataset:
        names = names_of_data(site.directory, dataset)
        if not (found := [each for each in found if each["dataset"] in names]):
            # A misspelt name must not look like a dataset of which nothing was disclosed.
            site.dataset(dataset)
    return found


def remembered(site: Site, job: str) -> Entry:
    """Return the entry of a job that new analyses are compared with; raises UserError."""
    with site.store() as store:
        known = store.named(job)
    found = [
        each
        for each in entries(site)
        if (each["id"] == known.id if known else job in (each["job"], each["id"]))
    ]
    if len(found) != 1 or not found[0]["is_compared"]:
        raise UserError(
            f"this site compares new analyses with no job {job}; see "
            f"`shoal dataset log {site.directory}`"
        )
    return found[0]


def forget(site: Site, job: str) -> Entry:
    """Stop comparing new analyses with a job, and return its entry; raises UserError."""
    job_id = remembered(site, job)["id"]
    with site.store() as store:
        analyses = [each for each in store.open_jobs() if each.proposal.kind == "analysis"]
    # A running analysis writes its own entry again.
    if active := [each.name for each in analyses if each.is_active_at(site.id, ())]:
        raise UserError(f"job {active[0]} is running; wait for it, or stop it")
    shelf_of(site.directory).forget(_disclosures(site)[job_id], time_text(time.time()))
    return next(each for each in entries(site) if each["id"] == job_id)


def _disclosures(site: Site) -> dict[str, DisclosedSums]:
    try:
        return {each.job: each for each in shelf_of(site.directory).log()}
    except TableError as error:
        raise DamagedError(error.local) from None


def _entry(site: Site, job: Job | None, disclosure: DisclosedSums | None) -> Entry:
    if disclosure is None:
        assert job and job.start
        disclosure = DisclosedSums(
            job.id,
            dataset=job.proposal.dataset,
            time=time_text(job.start.time_s),
            analysis=_work(job),
            sites={each: it.name for each, it in job.participants.items()},
            is_secure=job.proposal.is_secure or job.proposal.kind == "evaluation",
        )
    end = job.ends.get(site.id) if job else None
    return {
        "job": job.name if job else disclosure.name,
        "id": disclosure.job,
        "dataset": disclosure.dataset,
        "time": disclosure.time,
        "kind": job.proposal.kind if job else "analysis",
        "description": disclosure.analysis,
        "proposer": job.site_name(job.proposer) if job else None,
        "sites": sorted(disclosure.sites.values()),
        "secure_aggregation": disclosure.is_secure,
        "epsilon": (job and job.epsilon_at(site.id)) or None,
        "outcome": end.body.outcome if end else None,
        "released": [*dict.fromkeys(_disclosed(site, job, disclosure))],
        "is_compared": bool(disclosure.parts) and not disclosure.forgotten,
        "forgotten": disclosure.forgotten or None,
    }


def _work(job: Job) -> str:
    if job.proposal.kind == "analysis":
        try:
            return request_of(job).describe()
        except UserError:
            # An earlier version may have allowed what is now refused.
            return f"the analysis {job.proposal.analysis}"
    if job.proposal.kind == "evaluation":
        with suppress(UserError):
            return scoring_of(job.proposal).describe()
        return "an evaluation"
    return f"training of {job.proposal.origin or 'a model'}"


def _disclosed(site: Site, job: Job | None, disclosure: DisclosedSums) -> Iterator[str]:
    yield from (each.text for each in disclosure.parts)
    if job is None or disclosure.parts:
        return
    if job.proposal.kind == "evaluation":
        own, request = read_findings(site.place(job)), job.proposal.evaluation or {}
        is_silent = request.get("alone") or (own and own.stance not in (OPEN, HIDDEN))
        what = "the names of frequent labels" if request.get("task") else "metrics"
        noise = ", with noise" if job.proposal.epsilon else ""
        yield "nothing" if is_silent else f"at most {what}{noise}"
    elif job.proposal.kind != "analysis":
        yield "model updates, and the trained model"
    elif job.repeats:
        yield "nothing new: the stored answer to the same question"
    elif job.proposal.epsilon:
        yield "sums with noise"
    elif job.has_finished(site.id):
        yield "its result; the site has no record of its sums"
    else:
        yield "at most the columns' types, frequent categories and rough sizes"
