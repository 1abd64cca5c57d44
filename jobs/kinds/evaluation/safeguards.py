"""What a site requires of an evaluation. All calls block."""

from shoal.jobs.core.datasets import Dataset
from shoal.jobs.core.job import Job
from shoal.jobs.core.records import Propose
from shoal.jobs.core.safeguards import registered
from shoal.jobs.core.site import Site
from shoal.jobs.kinds.evaluation.request import only_consents, sends_nothing
from shoal.jobs.sums.kind import SumsSafeguards


class EvaluationSafeguards(SumsSafeguards):
    """The policy refuses no evaluation. It only decides what leaves the site."""

    def permit(self, site: Site, job: Job) -> Dataset:
        """Return the dataset, or none if the site is asked only to let its model go to others."""
        if only_consents(site, job.proposal):
            return Dataset("")
        self.require_stated_epsilon(job.proposal)
        return registered(site, job.proposal)

    def has_masks(self, proposal: Propose) -> bool:
        """An evaluation always has masks."""
        return True

    def sends_nothing(self, site: Site, proposal: Propose) -> bool:
        """Whether the proposal or the site's policy keeps its scores here."""
        return sends_nothing(site, proposal)
