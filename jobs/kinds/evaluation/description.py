"""What an evaluation means for one site, before it decides. This reads none of its data."""

from collections.abc import Iterator

from shoal.analysis.accounting import DEFAULT_EPSILON
from shoal.analysis.disclosure import guarantee_text
from shoal.analysis.study import PARTIES_MIN
from shoal.jobs.core.datasets import read_datasets
from shoal.jobs.core.job import Job
from shoal.jobs.core.protection import has_one_operator
from shoal.jobs.core.records import Propose
from shoal.jobs.core.site import Site
from shoal.jobs.kinds.evaluation.owners import lineage, scoring_of
from shoal.node.settings.node_settings import PolicySettings
from shoal.node.settings.toml_file import assignments
from shoal.training.scores import RARE_BELOW

TO_SITES = "its sites see"
Line = tuple[str, str]


def only_consents(site: Site, proposal: Propose) -> bool:
    """Whether an evaluation reads no data here, and asks the site only to allow it."""
    if proposal.kind != "evaluation":
        return False
    lacks_data = site.id in proposal.needed and proposal.dataset not in read_datasets(
        site.directory
    )
    return lacks_data or site.id not in scoring_of(proposal).scorers


def evaluation_lines(site: Site, job: Job, policy: PolicySettings) -> Iterator[Line]:
    """Describe an evaluation. `policy` includes the dataset's budget."""
    request = scoring_of(job.proposal)
    yield "evaluation", request.describe()
    yield "evaluation", f"at {job.site_names(job.proposal.sites.keys() & {*request.scorers})}"
    if request.models:
        yield "model", f"it goes to all of {job.site_names(job.proposal.sites)}, which can keep it"
        yield from _consent(job, job.proposal.needed)
    if only_consents(site, job.proposal):
        yield TO_SITES, "nothing of this site's data"
    elif request.alone:
        yield TO_SITES, "nothing: this site's own model and all figures stay here"
    else:
        yield from _disclosed(
            policy, request.epsilon, is_labels=bool(request.task), by_site=request.by_site
        )


def _consent(job: Job, needed: list[str]) -> Iterator[Line]:
    if {*needed} - {job.proposer}:
        yield "model", f"it is new to some of the sites, so {job.site_names(needed)} must accept"


def _disclosed(
    policy: PolicySettings, epsilon: float, *, is_labels: bool, by_site: bool
) -> Iterator[Line]:
    if policy.max_epsilon or policy.max_delta or not (is_labels or policy.share_metrics):
        yield TO_SITES, "nothing of this site's data, because of its policy or its privacy budget"
        return
    if epsilon:
        what = "the names of frequent labels" if is_labels else "the main metric and its variance"
        named = ", for this site by name" if by_site and not policy.secure_aggregation else ""
        yield TO_SITES, f"{what}{named}, under {guarantee_text(epsilon)}"
        return
    least = max(policy.min_cell_count, RARE_BELOW if is_labels else policy.min_rows)
    what = f"the metrics, their variances and the number of held-out records, if at least {least}"
    yield TO_SITES, f"the names of labels that have {least} records here" if is_labels else what
    if policy.secure_aggregation:
        how = f"only in a sum of {PARTIES_MIN} independent sites that require secure aggregation"
    elif by_site:
        how = "for this site by name, unless policy.secure_aggregation is set"
    else:
        how = (
            "in a secure sum, from which few sites or a second job can reveal this site's part, "
            "unless policy.secure_aggregation is set"
        )
    yield TO_SITES, how


def training_lines(site: Site, job: Job, policy: PolicySettings) -> Iterator[Line]:
    """Describe the hyperparameters and the evaluations that a model's job includes."""
    proposal = job.proposal
    if proposal.hyperparameters:
        yield (
            "training",
            f"the program's hyperparameters are {assignments(proposal.hyperparameters)}",
        )
    yield from _consent(job, proposal.needed)
    if proposal.alone:
        yield (
            "afterwards",
            "this site trains the recipe alone; that model and its figures stay here",
        )
    if proposal.parent_height and (ancestors := [*lineage(site.jobs_by_id(), proposal.parent)]):
        datasets = " and ".join(dict.fromkeys((proposal.dataset, ancestors[0].proposal.dataset)))
        names = {each.site_name(it) for each in ancestors for it in each.participants}
        yield (
            "afterwards",
            f"the sites compare the model with job {ancestors[0].name} on {datasets}",
        )
        yield "afterwards", f"the new model is offered to {', '.join(sorted(names))} for that"
        sites = {*proposal.sites}.union(*(each.participants for each in ancestors))
        epsilon = 0.0 if has_one_operator(site, sites) else DEFAULT_EPSILON
        disclosed = _disclosed(policy, epsilon, is_labels=False, by_site=True)
        yield from (("they then see", text) for _, text in disclosed)
