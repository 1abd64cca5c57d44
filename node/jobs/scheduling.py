"""Which jobs may run side by side, and which one a queued job waits for. No I/O.

All sites order the jobs by their start records. A job therefore waits only for earlier ones, and
two sites cannot wait for each other.
"""

from collections.abc import Collection, Iterable

from shoal.node.jobs.job import Job

# A model is small up to this many parameters, unless it adapts a base model.
SMALL_PARAMETERS = 1_000_000
# The jobs of each class that run on a site at once.
SLOTS = {"large": 1, "small": 4, "analysis": 4}


def _class_of(job: Job) -> str:
    if job.terms.kind == "analysis":
        return "analysis"
    return "large" if job.terms.is_large else "small"


def _place(job: Job) -> tuple[int, str]:
    assert job.start is not None, "only a job that has started is queued"
    return job.start.order, job.start.id


def blocker(
    job: Job, jobs: Iterable[Job], sites: Collection[str], departed: Collection[str]
) -> Job | None:
    """Return an earlier job that this one must wait for at any of `sites`."""
    rivals = (each for each in jobs if each.start and _class_of(each) == _class_of(job))
    earlier = sorted((each for each in rivals if _place(each) < _place(job)), key=_place)
    for site in sorted(job.participants.keys() & {*sites}):
        ahead = [each for each in earlier if each.is_active_at(site, departed)]
        if len(ahead) >= SLOTS[_class_of(job)]:
            return ahead[-SLOTS[_class_of(job)]]
    return None
