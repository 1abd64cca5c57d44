"""`shoal retrain` for a job: the same job again, without one of its sites. All calls block.

A finished job's result is signed and stays as it is. The repetition is a new job, so that each site
consents to it, and pays for it from its privacy budget.
"""

import hashlib
import json
import time
from pathlib import Path

from shoal.jobs.core import consent
from shoal.jobs.core.asking import RETRY_S, Frame, wake_daemon
from shoal.jobs.core.job import ACCEPTED, Job
from shoal.jobs.core.site import Site
from shoal.jobs.kinds.model.publishing import propose_again
from shoal.jobs.models.draft import DRAFT, TOKENIZER, read_draft
from shoal.jobs.models.lineage import JobsById, lineage
from shoal.node.common.errors import UserError
from shoal.node.storage.genesis import document_bytes

# How long the files of another site's proposal may take to arrive.
ARRIVAL_S = 20.0


def retrain_job(site: Site, job: Job, without: str) -> str:
    """Propose a job again without a site, or accept that proposal; raises UserError."""
    if not job.proposal.is_mesh:
        raise UserError(f"job {job.name} trains no model, so it cannot be retrained")
    place = site.place(job)
    # Without masks, the site has agreed to readable updates in the same job with more sites.
    site = site.agreeing(not job.proposal.is_secure)
    left_out = job.participant_named(without)
    if left_out == site.id:
        raise UserError(f"the other sites of job {job.name} run this command, not the one left out")
    read_draft(job, place)
    name = f"{job.proposal.name[:34]}-without-{left_out[:4]}"
    draft = document_bytes(json.loads((place / DRAFT).read_bytes()) | {"name": name})
    sites = job.participants.keys() - {left_out}
    if (earlier := site.data_check(job)) is None:
        raise UserError(f"the files of job {job.name} have been removed; propose it as a new job")
    # The data may have changed, but the operator's choices for this model have not.
    options = {key: it for key, it in earlier.settings.items() if key != "train.data"}
    with site.store() as store:
        again = store.named(name)
    if again is None:
        ask = Frame(site, name, job.proposal.dataset, sorted(sites)).ask()
        again = propose_again(site, ask, job, draft, consent.check_data(site, job, options))
        done = "proposed"
    else:
        frame = {"name", "sites", "minimum", "wait_s", "draft", "needed", "has_equal_weights"}
        if (
            again.proposal.draft != hashlib.sha256(draft).hexdigest()
            or again.proposal.sites.keys() != sites
            or again.proposal.model_dump(exclude=frame) != job.proposal.model_dump(exclude=frame)
        ):
            raise UserError(
                f"job {name} exists, but does not repeat job {job.name}; see `shoal job show "
                f"{site.directory} {name}`"
            )
        if again.decision(site.id) != ACCEPTED:
            _accept(site, again, options)
        done = "accepted"
    return (
        f"{done} job {again.name}, which repeats {job.name} without {job.site_name(left_out)}. It "
        "starts once the other sites have run this command too; see `shoal job wait "
        f"{site.directory} {again.name}`{what_remains(site.jobs_by_id(), job, left_out)}"
    )


def what_remains(jobs: JobsById, job: Job, left_out: str) -> str:
    """Return a sentence on what a site has contributed to a job's initial weights, or ""."""
    earlier = [it for it in lineage(jobs, job.proposal.parent) if left_out in it.participants]
    if not earlier:
        return ""
    return (
        f". The new model will still hold what {job.site_name(left_out)} contributed to the "
        f"earlier job {earlier[0].name}, whose model it continues. To remove that too, retrain job "
        f"{earlier[-1].name} without that site, and propose the later jobs again with --from"
    )


def _accept(site: Site, job: Job, options: dict[str, object]) -> None:
    consent.require_open(site, job)
    place, deadline = site.place(job), time.monotonic() + ARRIVAL_S
    while time.monotonic() < deadline and not _has_arrived(job, place):
        time.sleep(RETRY_S)
    consent.accept(site, job, consent.check_data(site, job, options))
    wake_daemon(site)


def _has_arrived(job: Job, place: Path) -> bool:
    return (place / DRAFT).exists() and all(
        (place / TOKENIZER / each).exists() for each in read_draft(job, place).tokenizer_hashes
    )
