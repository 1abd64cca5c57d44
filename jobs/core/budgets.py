"""What a site's jobs have cost of a dataset's privacy, and what the next one may. All calls block.

A dataset's own budget limits the plain sum of the jobs' epsilons. Without one nothing is refused,
but beyond a total only the operator accepts.
"""

from collections.abc import Iterable
from typing import Any

from shoal.analysis.accounting import DELTA, total_epsilon
from shoal.jobs.core.datasets import Dataset, names_of_data, read_datasets
from shoal.jobs.core.job import Job
from shoal.jobs.core.records import Propose
from shoal.jobs.core.site import Site
from shoal.jobs.core.store import Store
from shoal.node.membership.readable_updates import EPSILON_MAX
from shoal.node.settings.node_settings import PolicySettings


def policy_for(policy: PolicySettings, dataset: Dataset) -> PolicySettings:
    """Return a site's policy with a dataset's privacy budget as its limit."""
    limit = min(filter(None, (policy.max_epsilon, dataset.epsilon)), default=0.0)
    return policy.model_copy(update={"max_epsilon": limit})


def budget_of(site: Site, dataset: str) -> float:
    """Return the budget of a registered dataset, or 0."""
    return policy_for(site.settings.policy, site.dataset(dataset)).max_epsilon


def jobs_on(store: Store, site: Site, dataset: str, besides: str = "") -> list[Job]:
    """Return the jobs on a dataset's files, under any of their names."""
    names = sorted(names_of_data(site.directory, dataset))
    return [job for name in names for job in store.jobs_on(name) if job.id != besides]


def spent_on(site: Site, jobs: Iterable[Job]) -> float:
    """Return the sum of the epsilons that this site has reserved for some jobs, or spent."""
    return sum(each.epsilon_at(site.id) for each in jobs)


def total_of(site: Site, jobs: Iterable[Job], *further: Propose) -> float:
    """Return the epsilon that holds for some jobs together, which can be far below their sum."""
    costs = [(each.proposal, each.epsilon_at(site.id)) for each in jobs]
    costs += [(each, each.epsilon) for each in further]
    others = sum(epsilon for proposal, epsilon in costs if not proposal.delta)
    return others + total_epsilon(epsilon for proposal, epsilon in costs if proposal.delta)


def overdraft(store: Store, site: Site, proposal: Propose, job_id: str = "") -> str:
    """Return why a job does not fit the dataset's budget, or ""."""
    if not proposal.epsilon:
        return ""
    if not (limit := budget_of(site, proposal.dataset)) and not proposal.trains:
        return ""
    jobs = jobs_on(store, site, proposal.dataset, job_id)
    # Without a budget, a dataset allows one private model, whatever has been analysed.
    spent = spent_on(site, (each for each in jobs if limit or each.proposal.trains))
    # The tolerance lets ten jobs with 0.1 use a budget of 1.
    if spent + proposal.epsilon <= (limit or proposal.epsilon) + 1e-9:
        return ""
    budget = f"its budget of {limit:g}" if limit else "one job's, since it has no budget"
    return (
        f"earlier jobs have spent or reserved epsilon {spent:g} of dataset {proposal.dataset}, so "
        f"{proposal.epsilon:g} more would exceed {budget}; `shoal dataset add --epsilon` sets the "
        "total budget"
    )


def beyond_total(store: Store, site: Site, job: Job) -> str:
    """Return why only the operator may accept a job, because of the dataset's total, or ""."""
    proposal = job.proposal
    if proposal.trains or not proposal.epsilon or budget_of(site, proposal.dataset):
        return ""
    total = total_of(site, jobs_on(store, site, proposal.dataset, job.id), proposal)
    if total <= EPSILON_MAX:
        return ""
    return (
        f"a new answer would bring the total epsilon of dataset {proposal.dataset} to {total:g}, "
        f"and above {EPSILON_MAX:g} only a site's operator can accept"
    )


def cost_of(epsilon: float) -> dict[str, Any]:
    """Return the fields of a proposal whose sums have Gaussian noise for this epsilon."""
    return {"epsilon": epsilon, "delta": DELTA if epsilon else 0.0}


def policy_on(site: Site, dataset: str) -> PolicySettings:
    """Return a site's policy for a dataset, which need not be registered."""
    found = read_datasets(site.directory).get(dataset, Dataset(""))
    return policy_for(site.settings.policy, found)
