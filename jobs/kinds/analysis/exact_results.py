"""Whether a job is exact, when a site must consent to that, and what it is told. Calls block."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from shoal.analysis.accounting import DEFAULT_EPSILON
from shoal.analysis.study import PARTIES_MIN
from shoal.jobs.core.budgets import budget_of, jobs_on
from shoal.jobs.core.datasets import Dataset
from shoal.jobs.core.job import ACCEPTED, Job
from shoal.jobs.core.protection import has_one_operator
from shoal.jobs.core.records import Propose
from shoal.jobs.core.site import Site
from shoal.jobs.kinds.evaluation.description import only_consents
from shoal.node.common.errors import UserError
from shoal.node.membership.readable_updates import EPSILON_MAX
from shoal.node.settings.policy import limits_of

SETTING = "policy.allow_exact_results"
TO_ACCEPT = f"--set {SETTING}=true (in Python, shoal.Jobs(DIR, allow_exact_results=True))"
RISK = (
    "this job's results have too little noise or none, so they can reveal single people, above "
    "all together with other results"
)


def chosen_epsilon(
    site: Site, sites: Collection[str], epsilon: float | None = None, *, exact: bool = False
) -> float:
    """Return the epsilon of an analysis or an evaluation, which is 0 for exact results."""
    if exact and epsilon:
        raise UserError("--exact and --epsilon contradict each other; pass one of them")
    if epsilon:
        return float(epsilon)
    return 0.0 if exact or has_one_operator(site, sites) else DEFAULT_EPSILON


def sends_nothing(site: Site, proposal: Propose) -> bool:
    """Whether a site's data stays out of an evaluation, by its proposal or by the site's policy."""
    if not proposal.evaluation:
        return False
    if proposal.evaluation.get("alone") or only_consents(site, proposal):
        return True
    policy = site.settings.policy
    keeps_metrics = bool(proposal.evaluation.get("models")) and not policy.share_metrics
    return keeps_metrics or bool(policy.max_delta or budget_of(site, proposal.dataset))


def needs_consent(site: Site, proposal: Propose) -> bool:
    """Whether a job gives other operators exact results, or nearly so, from this site's data."""
    if not proposal.is_summed or 0 < proposal.epsilon <= EPSILON_MAX:
        return False
    return not (has_one_operator(site, proposal.sites) or sends_nothing(site, proposal))


def _exposed_sites(proposal: Propose, others: Iterable[Job]) -> Iterator[str]:
    """Yield a sentence for each exact analysis that has nearly the same sites as a new one."""
    for job in others:
        apart = job.participants.keys() ^ proposal.sites.keys()
        is_exact = job.proposal.analysis and not job.proposal.epsilon
        is_hidden = job.proposal.is_secure or proposal.is_secure
        if is_exact and is_hidden and job.participants and 0 < len(apart) < PARTIES_MIN:
            names = ", ".join(
                sorted(({**job.proposal.sites, **proposal.sites})[each] for each in apart)
            )
            yield f"together with job {job.name}, this can reveal the own sums of {names}"


def check_order(
    site: Site, proposal: Propose, dataset: Dataset, job_id: str = "", beside: Sequence[Job] = ()
) -> dict[str, Any]:
    """Return what table_check.py needs for an analysis, as JSON values."""
    compares, others = needs_consent(site, proposal), list[Job]()
    if compares:
        with site.store() as store:
            others = jobs_on(store, site, proposal.dataset, job_id)
    accepted = (it for it in others if it.decision(site.id) == ACCEPTED and not it.stop)
    planned = (
        it for it in (*accepted, *beside) if site.id not in it.ends and not it.proposal.epsilon
    )
    return {
        "node": str(site.directory),
        "source": dataset.source,
        "request": proposal.analysis,
        "limits": limits_of(site.settings.policy).to_json(),
        "compares": compares,
        "planned": {
            it.name: it.proposal.analysis
            for it in planned
            if it.proposal.analysis and it.proposal.dataset == proposal.dataset
        },
        "sites": [*_exposed_sites(proposal, others)],
    }
