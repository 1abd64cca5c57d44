"""Answer a private analysis from an earlier job, if no site's table has changed. All calls block.

Each site names the earlier job in its acceptance, and `Job.repeats` says whether all of them agree.
"""

import hashlib
from contextlib import suppress

from shoal.analysis.result_file import RESULT_FILE
from shoal.jobs.core.budgets import jobs_on
from shoal.jobs.core.job import Job
from shoal.jobs.core.records import Propose
from shoal.jobs.core.site import Site
from shoal.jobs.core.store import Store
from shoal.jobs.kinds.analysis.disclosed_sums import shelf_of
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import DamagedError, UserError
from shoal.tables.errors import TableError


def answered(store: Store, site: Site, proposal: Propose) -> list[Job]:
    """Return the jobs whose results this site has for the same question, newest first."""
    if not (proposal.analysis and proposal.epsilon):
        return []
    found = [
        each
        for each in jobs_on(store, site, proposal.dataset)
        if each.proposal.analysis == proposal.analysis
        and each.has_finished(site.id)
        and not each.repeats
        and each.participants.keys() <= proposal.sites.keys()
        and (site.place(each) / RESULT_FILE).is_file()
    ]
    return sorted(found, key=lambda each: (each.first_record.order, each.id), reverse=True)


def stored_answer(store: Store, site: Site, proposal: Propose, fingerprint: str) -> Job | None:
    """Return the newest job that has answered a question from the table with this fingerprint."""
    shelf = shelf_of(site.directory)
    found = (
        it for it in answered(store, site, proposal) if shelf.fingerprint(it.id) == fingerprint
    )
    try:
        return next(found, None) if fingerprint else None
    except TableError as error:
        raise DamagedError(error.local) from None


def repeat(site: Site, job: Job) -> str:
    """Give a job the result of the one that it repeats, and return its hash; raises UserError."""
    assert job.repeats
    earlier = site.job(job.repeats)
    with suppress(OSError):
        content = (site.place(earlier) / RESULT_FILE).read_bytes()
        if (root := hashlib.sha256(content).hexdigest()) == earlier.ends[site.id].body.root:
            write_durably(site.place(job) / RESULT_FILE, content)
            return root
    raise UserError(f"the result of job {earlier.name} is gone; propose the analysis again")
