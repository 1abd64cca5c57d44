"""Who has trained a model, who has it, and whose consent further sites need. No I/O."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from shoal.analysis.errors import AnalysisError
from shoal.analysis.scoring.request import Scoring
from shoal.jobs.core.job import Job
from shoal.jobs.core.records import Propose
from shoal.node.common.errors import UserError

JobsById = Mapping[str, Job]


def scoring_of(proposal: Propose) -> Scoring:
    """Return the request of an evaluation; raises UserError."""
    try:
        return Scoring.from_json(proposal.evaluation)
    except AnalysisError as error:
        raise UserError(f"job {proposal.name} is invalid: {error}") from None


def lineage(jobs: JobsById, job_id: str | None) -> Iterator[Job]:
    """Yield a job, and then those whose models it has continued."""
    while job := jobs.get(job_id or ""):
        yield job
        job_id = job.proposal.parent


def _carried(job: Job) -> list[str]:
    """Return the jobs whose models the sites of this job receive."""
    try:
        return (
            [it.job for it in scoring_of(job.proposal).models]
            if job.proposal.evaluation
            else [job.id]
        )
    except UserError:
        return []


def owners_needed(jobs: JobsById, models: Iterable[str], receivers: Collection[str]) -> set[str]:
    """Return the sites that have trained what one of the receivers has never been given."""
    holders: dict[str, set[str]] = {}
    for job in jobs.values():
        for source in (each for model in _carried(job) for each in lineage(jobs, model)):
            holders.setdefault(source.id, set()).update(job.participants)
    sources = (each for model in models for each in lineage(jobs, model))
    return {site for it in sources if {*receivers} - holders[it.id] for site in it.participants}
