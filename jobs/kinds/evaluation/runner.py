"""Runs an evaluation: the daemon fetches the models, and then moves sums as for an analysis."""

from functools import partial

from shoal.jobs.core.activity import Condition
from shoal.jobs.core.board import Board
from shoal.jobs.core.files import download
from shoal.jobs.core.job import Job
from shoal.jobs.core.processes import running
from shoal.jobs.core.site import DataCheck
from shoal.jobs.kinds.evaluation.models import copy_model, folder_of, listed_files
from shoal.jobs.kinds.evaluation.owners import scoring_of
from shoal.jobs.sums import runner as analysis_run
from shoal.node.common.threads import aside

MODULE, LISTING_BYTES_MAX = "shoal.jobs.kinds.evaluation.scoring.process", 1 << 20


async def run_evaluation(board: Board, job: Job, checked: DataCheck) -> str:
    """Return the hash of the result; raises UserError."""
    site, sources = board.site, [job.proposer]
    place, models = site.place(job), scoring_of(job.proposal).models
    for number, model in enumerate(models if checked.dataset.source else ()):
        await aside(partial(copy_model, site, model, place, number), None)
        board.report(job, Condition.DOWNLOADING)
        listing = f"{folder_of(number)}.json"
        await download(board, job, listing, sources, bytes_max=LISTING_BYTES_MAX)
        for name, size in listed_files(place, number).items():
            await download(board, job, name, sources, bytes_max=size)
    start = partial(running, MODULE, answers=True)
    return await analysis_run.run(board, job, checked, start)
