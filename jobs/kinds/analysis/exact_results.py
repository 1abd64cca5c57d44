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
from shoal.jobs.kinds.evaluation.terms import only_consents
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


def sends_nothing(site: Site, terms: Propose) -> bool:
    """Whether a site's data stays out of an evaluation, by its terms or by the site's policy."""
    if not terms.evaluation:
        return False
    if terms.evaluation.get("alone") or only_consents(site, terms):
        return True
    policy = site.settings.policy
    keeps_metrics = bool(terms.evaluation.get("models")) and not policy.share_metrics
    return keeps_metrics or bool(policy.max_delta or budget_of(site, terms.dataset))


def needs_consent(site: Site, terms: Propose) -> bool:
    """Whether a job gives other operators exact results, or nearly so, from this site's data."""
    if not terms.is_summed or 0 < terms.epsilon <= EPSILON_MAX:
        return False
    return not (has_one_operator(site, terms.sites) or sends_nothing(site, terms))


def _exposed_sites(terms: Propose, others: Iterable[Job]) -> Iterator[str]:
    """Yield a sentence for each exact analysis that has nearly the same sites as a new one."""
    for job in others:
        apart = job.participants.keys() ^ terms.sites.keys()
        is_exact = job.terms.analysis and not job.terms.epsilon
        is_hidden = job.terms.is_secure or terms.is_secure
        if is_exact and is_hidden and job.participants and 0 < len(apart) < PARTIES_MIN:
            names = ", ".join(sorted(({**job.terms.sites, **terms.sites})[each] for each in apart))
            yield f"together with job {job.name}, this can reveal the own sums of {names}"


def check_order(
    site: Site, terms: Propose, dataset: Dataset, job_id: str = "", beside: Sequence[Job] = ()
) -> dict[str, Any]:
    """Return what table_check.py needs for an analysis, as JSON values."""
    compares, others = needs_consent(site, terms), list[Job]()
    if compares:
        with site.store() as store:
            others = jobs_on(store, site, terms.dataset, job_id)
    accepted = (it for it in others if it.decision(site.id) == ACCEPTED and not it.stop)
    planned = (it for it in (*accepted, *beside) if site.id not in it.ends and not it.terms.epsilon)
    return {
        "node": str(site.directory),
        "source": dataset.source,
        "request": terms.analysis,
        "limits": limits_of(site.settings.policy).to_json(),
        "compares": compares,
        "planned": {
            it.name: it.terms.analysis
            for it in planned
            if it.terms.analysis and it.terms.dataset == terms.dataset
        },
        "sites": [*_exposed_sites(terms, others)],
    }
