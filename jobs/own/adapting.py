"""In the daemon: adapt a job's model in a process of its own, once the site has signed its end.

The other sites therefore wait for none of this. A job stays open here until it is done, so a
restart takes it up again.
"""

import asyncio
from functools import partial
from pathlib import Path

from shoal.jobs.core.board import Board
from shoal.jobs.core.datasets import read_datasets
from shoal.jobs.core.job import Job
from shoal.jobs.core.processes import exit_text, first_of, running
from shoal.jobs.core.site import Site
from shoal.jobs.models.lineage import withdrawn_sites
from shoal.jobs.own.facts import is_automatic, model_of, rivals
from shoal.jobs.own.store import keep_failure
from shoal.node.common.threads import aside
from shoal.node.storage.own_versions import entry_of, read_comparison

MODULE, CONSENT_POLL_S = "shoal.jobs.own.process", 0.5


async def adapt_after(board: Board, job: Job) -> None:
    """Return when a job's model has its own version here, or when that has failed."""
    site = board.site

    def is_in_the_way(it: Job) -> bool:
        return bool(rivals(it, board.jobs.values(), site.id, board.departed))

    while entry := await aside(partial(_unadapted, site, job), None):
        if is_in_the_way(job):
            await board.until(job, lambda it: not is_in_the_way(it))
            continue
        ended = await first_of(_process(site, job), board.until(job, is_in_the_way))
        if isinstance(ended, int):
            await aside(partial(keep_failure, entry, f"its process {exit_text(ended)}"), None)


def _unadapted(site: Site, job: Job) -> Path | None:
    if (model := model_of(site, job)) is None or not is_automatic(job, model):
        return None
    # A withdrawal opens the job again, and deletes its own version.
    if withdrawn_sites(site.jobs_by_id(), job.id):
        return None
    return None if read_comparison(entry := entry_of(model)) else entry


async def _process(site: Site, job: Job) -> int | None:
    """Return the exit code, or None once the operator has changed or removed the dataset."""

    def dataset() -> object:
        return read_datasets(site.directory).get(job.proposal.dataset)

    async def changed(before: object) -> None:
        while await aside(dataset, None) == before:  # noqa: ASYNC110
            await asyncio.sleep(CONSENT_POLL_S)

    before = await aside(dataset, None)
    async with running(MODULE, site.directory, job.id) as process:
        code: int | None = await first_of(process.wait(), changed(before))
    return code
