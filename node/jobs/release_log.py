"""The operator's log of what a site has released: its recorded sums, and the jobs that it ran."""

import time
from collections.abc import Iterator
from typing import Any

from shoal.analysis.memory import Release
from shoal.node.common.clock import time_text
from shoal.node.common.errors import DamagedError, UserError
from shoal.node.jobs.consent import request_of
from shoal.node.jobs.datasets import names_of_data
from shoal.node.jobs.job import Job
from shoal.node.jobs.releases import shelf_of
from shoal.node.jobs.site import Site
from shoal.tables.errors import TableError

Entry = dict[str, Any]


def entries(site: Site, dataset: str = "") -> list[Entry]:
    """Return an entry for each job that started here, oldest first; raises UserError."""
    releases = _releases(site)
    with site.store() as store:
        jobs = {each.id: each for each in store.jobs() if site.id in each.participants}
    # Either record may have been lost, or be older than the other.
    found = [_entry(site, jobs.get(each), releases.get(each)) for each in jobs.keys() | releases]
    if dataset:
        names = names_of_data(site.directory, dataset)
        if not (found := [each for each in found if each["dataset"] in names]):
            # A misspelt name must not look like a dataset of which nothing was released.
            site.dataset(dataset)
    return sorted(found, key=lambda each: (each["time"], each["job"]))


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
        analyses = [each for each in store.open_jobs() if each.terms.kind == "analysis"]
    # A running analysis reads the arrays of earlier ones, and writes its own entry again.
    if active := [each.name for each in analyses if each.is_active_at(site.id, ())]:
        raise UserError(f"job {active[0]} is running; wait for it, or stop it")
    shelf_of(site.directory).forget(_releases(site)[job_id], time_text(time.time()))
    return next(each for each in entries(site) if each["id"] == job_id)


def _releases(site: Site) -> dict[str, Release]:
    try:
        return {each.job: each for each in shelf_of(site.directory).log()}
    except TableError as error:
        raise DamagedError(error.local) from None


def _entry(site: Site, job: Job | None, release: Release | None) -> Entry:
    if release is None:
        assert job and job.start
        release = Release(
            job.id,
            dataset=job.terms.dataset,
            time=time_text(job.start.time_s),
            analysis=_work(job),
            sites={each: it.name for each, it in job.participants.items()},
            is_secure=job.terms.is_secure,
        )
    end = job.ends.get(site.id) if job else None
    return {
        "job": job.name if job else release.name,
        "id": release.job,
        "dataset": release.dataset,
        "time": release.time,
        "kind": job.terms.kind if job else "analysis",
        "description": release.analysis,
        "proposer": job.site_name(job.proposal.author) if job else None,
        "sites": sorted(release.sites.values()),
        "secure_aggregation": release.is_secure,
        "epsilon": (job and job.terms.epsilon) or None,
        "outcome": end.body.outcome if end else None,
        "released": [*dict.fromkeys(_released(site, job, release))],
        "is_compared": bool(release.parts) and not release.forgotten,
        "forgotten": release.forgotten or None,
    }


def _work(job: Job) -> str:
    if job.terms.kind == "analysis":
        try:
            return request_of(job).describe()
        except UserError:
            # An earlier version may have allowed what is now refused.
            return f"the analysis {job.terms.analysis}"
    return f"training of {job.terms.origin or 'a model'}"


def _released(site: Site, job: Job | None, release: Release) -> Iterator[str]:
    yield from (each.text for each in release.parts)
    if job is None or release.parts:
        return
    if job.terms.kind != "analysis":
        yield "model updates, and the trained model"
    elif job.terms.epsilon:
        yield "sums with noise"
    elif job.has_finished(site.id):
        yield "its result; the site has no record of its sums"
    else:
        yield "at most the columns' types, frequent categories and rough sizes"
