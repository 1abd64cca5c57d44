"""Sites and records for tests that need no network."""

import numpy as np

import shoal
from shoal.jobs.core.asking import Asking, Frame
from shoal.jobs.core.job import Job
from shoal.jobs.core.records import Accept, Propose, Start, signed_record
from shoal.node.identity.identity import Identity

MESH = "ab" * 32
KEYS = sorted((Identity.generate() for _ in range(5)), key=lambda each: each.node_id)
IDS = [each.node_id.hex() for each in KEYS]
NAMES = [f"site{number}" for number in range(len(KEYS))]
WEIGHTS = {"w": np.zeros(2, np.float32)}


def proposal(by=0, order=1, **changes):
    fields = {
        "name": "trial",
        "kind": "program",
        "dataset": "table",
        "sites": {each: f"site{index}" for index, each in enumerate(IDS[:4])},
        "minimum": 2,
        "draft": "00" * 32,
    }
    return record(by, Propose(**fields | changes), None, order)


def record(by, body, job, order, mesh=MESH):
    return signed_record(KEYS[by], body, mesh=mesh, job=job, name=NAMES[by], order=order, time_s=0)


def after(job, by, body):
    """The job with one more record, which must be valid."""
    new = record(by, body, job.id, max(each.order for each in job.records) + 1)
    assert job.refusal(new) == ""
    return Job(job.name, [*job.records, new])


def accepted(*sites, **changes):
    job = Job(changes.get("name", "trial"), [proposal(**changes)])
    for each in sites:
        job = after(job, each, Accept(size=1))
    return job


def started(*sites, **changes):
    job = accepted(*sites, **changes)
    return after(job, 0, Start(accepted=[each.id for each in job.ready(())]))


def lone_site(place, agrees=True, **options):
    """The jobs of a node that is not running."""
    (directory,) = shoal.create_mesh(place, WEIGHTS, host="127.0.0.1", **options)
    consent = {"allow_readable_updates": agrees, "allow_exact_results": agrees}
    return shoal.Jobs(directory, notify=lambda note: None, **consent)


def ask(jobs, others, minimum=None):
    """Let a node's proposals ask these other sites."""
    sites = dict.fromkeys([jobs.site.id, *others], "")

    class KnownSites(Frame):
        def ask(self, *, reads_own=True):
            return Asking(self.name, "table", sites, minimum, None)

    jobs._frame = lambda name, *_: KnownSites(jobs.site, name, "table", notify=jobs._notify)
    return jobs
