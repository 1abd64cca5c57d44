"""Keeps jobs from revealing a site's update together, unless that site has consented. Calls block.

The site at risk is often not in the later job, so each site of that job protects it, from the
signed records. Every member is taken to know every sum, since models are passed on.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from shoal.jobs.core.datasets import names_of_other_data
from shoal.jobs.core.differences import Summands, exposed_by
from shoal.jobs.core.job import DECLINED, Job
from shoal.jobs.core.protection import has_one_operator
from shoal.jobs.core.records import Propose
from shoal.jobs.core.site import Site, keep_opened_sums, read_opened_sums
from shoal.node.membership.readable_updates import EPSILON_MAX

# For a member that has left, no single site may consent.
PROXIES_MIN = 2
# Each exposed site's secure jobs that its consent does not cover, oldest first.
Exposed = Mapping[str, list[Job]]


def has_exact_updates(terms: Propose) -> bool:
    """Whether a job trains a model without enough noise to hide a site's records."""
    return not terms.is_summed and not 0 < terms.epsilon <= EPSILON_MAX


def _readable(terms: Propose, sums: Iterable[Summands]) -> set[Summands]:
    """Return what the sites of a job see: without masks, each update by itself."""
    if terms.is_secure:
        return {*sums}
    return {frozenset([site]) for each in sums if len(each) > 1 for site in each}


def _sums(site: Site, job: Job) -> set[Summands]:
    """Return the sums that a job has opened, or may yet open."""
    found = {each for author in job.ends for each in job.opened_at(author)}
    is_running_here = site.id in job.participants and site.id not in job.ends
    if is_running_here:
        found.update(read_opened_sums(site.place(job)) or ())
    if is_running_here or not job.has_reported_sums:
        found.add(frozenset(job.participants))
    return _readable(job.terms, found)


def _repeats(site: Site, terms: Propose, sites: Summands, job: Job) -> bool:
    """Whether this site has already opened the same sum, in a job that was checked for it."""
    fields = {"dataset", "is_secure", "has_equal_weights"}
    is_alike = job.terms.model_dump(include=fields) == terms.model_dump(include=fields)
    is_known = site.id in job.ends and sites in job.opened_at(site.id)
    return is_alike and is_known and job.participants.keys() == sites


def _reweighted(terms: Propose, sites: Summands, job: Job, sums: Iterable[Summands]) -> set[str]:
    """Return the sites that two jobs weight differently. Their sizes decide which is revealed."""
    are_secure = terms.is_secure and job.terms.is_secure
    if not are_secure or terms.has_equal_weights == job.terms.has_equal_weights:
        return set()
    return {member for each in sums if len(each & sites) > 1 for member in each & sites}


def _is_covered(jobs: Iterable[Job], member: str, job: Job, sites: Summands) -> bool:
    """Whether a member has consented since it accepted a job, or `sites` have in its place."""
    accepted = job.participants.get(member) or job.decisions[member]
    signers = {
        author
        for each in jobs
        if each.terms.dataset == job.terms.dataset
        for author, order in each.consents(member)
        if order >= accepted.order
    }
    proxies = signers & job.participants.keys()
    is_unanimous = len(proxies) >= PROXIES_MIN and proxies >= sites & job.participants.keys()
    return member in signers or is_unanimous


def _related(site: Site, terms: Propose, jobs: Iterable[Job]) -> list[Job]:
    """Return the jobs whose sums may have the same updates, as far as this site can tell."""
    apart = names_of_other_data(site.directory, terms.dataset)
    started = (each for each in jobs if each.start and has_exact_updates(each.terms))
    # A program and Shoal's own training compute different things, which do not cancel.
    return [it for it in started if it.terms.kind == terms.kind and it.terms.dataset not in apart]


def exposed(site: Site, terms: Propose, sites: Collection[str], job_id: str = "") -> Exposed:
    """Return the sites whose updates a job with these sites would reveal, with other jobs."""
    if not has_exact_updates(terms) or has_one_operator(site, sites):
        return {}
    jobs, summands = site.jobs_by_id(), frozenset(sites)
    others = [each for each in _related(site, terms, jobs.values()) if each.id != job_id]
    if any(_repeats(site, terms, summands, each) for each in others):
        return {}
    sums = {each.id: _sums(site, each) for each in others}
    found = exposed_by(_readable(terms, [summands]), set[Summands]().union(*sums.values()))
    found.update(*(_reweighted(terms, summands, each, sums[each.id]) for each in others))

    def uncovered(member: str) -> list[Job]:
        own = [each for each in others if any(member in it for it in sums[each.id])]
        if job_id and member in summands and member in jobs[job_id].decisions:
            own.append(jobs[job_id])
        secure = (each for each in own if each.terms.is_secure)
        return [each for each in secure if not _is_covered(jobs.values(), member, each, summands)]

    return {member: uncovered(member) for member in sorted(found)}


def own_risk(site: Site, terms: Propose, job: Job | None = None) -> str:
    """Return what this site must consent to before it takes part in a job, or ""."""
    sites = [each for each in terms.sites if job is None or job.decision(each) != DECLINED]
    jobs = exposed(site, terms, {*sites, site.id}, job.id if job else "").get(site.id)
    if jobs is None or not (jobs or terms.is_secure):
        return ""
    return (
        "this job has nearly the same sites as earlier ones, or weights them differently, so the "
        "difference of their models can reveal this site's own updates, and with them its data"
    )


def refusal_to_propose(site: Site, terms: Propose) -> str:
    """Return whose consent a proposal lacks, or "". The sites that it asks decide on accepting."""
    found = exposed(site, terms, terms.sites)
    return _refusal({each: jobs for each, jobs in found.items() if each not in terms.sites})


def refusal_to_run(site: Site, job: Job, sites: Collection[str]) -> str:
    """Return whose consent a job lacks to add up the updates of these sites, or ""."""
    return _refusal(exposed(site, job.terms, sites, job.id))


def begin_record(site: Site, job: Job) -> None:
    """Make the process of a job that has yet to run check its first sum, and record all."""
    is_guarded = job.terms.is_secure and has_exact_updates(job.terms)
    if is_guarded and not (site.has_begun(job) or has_one_operator(site, job.participants)):
        keep_opened_sums(site.place(job), [])


def _refusal(found: Exposed) -> str:
    if not (steps := [*_steps(found)]):
        return ""
    return (
        "together with other jobs, it would reveal a site's own updates, which needs that site's "
        f"consent: {'; '.join(steps)}. For a site that has left the mesh or was expelled, each of "
        "the others runs that command with --for SITE. "
        "A job with differential privacy needs no consent"
    )


def _steps(found: Exposed) -> Iterator[str]:
    for member, jobs in found.items():
        # Consent covers a site's earlier jobs on the same dataset too.
        for job in {each.terms.dataset: each for each in jobs}.values():
            yield f"{job.site_name(member)} must run `shoal job allow DIR {job.name}`"
