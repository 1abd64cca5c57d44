"""The process in which a node adapts a job's model. Its arguments are the node and the job's id."""

import os
import sys
from pathlib import Path

from shoal.analysis.errors import AnalysisError
from shoal.analysis.result_file import is_result
from shoal.jobs.core.processes import when_input_closes
from shoal.jobs.core.site import Site
from shoal.jobs.own.facts import model_of
from shoal.jobs.own.order import of_job
from shoal.jobs.own.store import keep_failure, own_version
from shoal.node.common.errors import UserError
from shoal.node.storage.own_versions import entry_of
from shoal.training.errors import TrainingError, is_out_of_memory, one_line
from shoal.training.process import keep_memory, limit_threads
from shoal.training.worker.__main__ import load_libraries


def _adapt(site: Site, job_id: str) -> None:
    if (model := model_of(site, job := site.job(job_id))) is None:
        return
    try:
        order = of_job(site, job, model)
        train = order.settings().train
        limit_threads(train.threads)
        os.nice(train.nice)
        if not is_result(model):
            load_libraries()
        own_version(order)
    except Exception as error:
        is_expected = isinstance(error, UserError | TrainingError | AnalysisError | OSError)
        if not (is_expected or is_out_of_memory(error)):
            raise
        keep_failure(entry_of(model), one_line(error) or "the memory ran out")


def main() -> None:
    """Store the own version, or why there is none."""
    when_input_closes(lambda: os._exit(1))
    keep_memory()
    _adapt(Site.load(Path(sys.argv[1])), sys.argv[2])
    # Unloading PyTorch would take another second.
    os._exit(0)


if __name__ == "__main__":
    main()
