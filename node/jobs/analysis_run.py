"""Runs an analysis of tables: the daemon moves the summands, and a process does the rest."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from shoal.analysis.result_file import RESULT_FILE
from shoal.node.common.atomic_files import locked, write_durably
from shoal.node.common.errors import UserError
from shoal.node.jobs.activity import Condition, Position
from shoal.node.jobs.board import Board
from shoal.node.jobs.files import download
from shoal.node.jobs.job import Job
from shoal.node.jobs.parties import parties_of
from shoal.node.jobs.processes import running
from shoal.node.jobs.records import REASON_MAX, End
from shoal.node.jobs.releases import timestamp
from shoal.node.jobs.site import DataCheck
from shoal.node.jobs.summands import BYTES_MAX, SEED_FILE, file_name
from shoal.node.verify.agreement import CERTIFICATE

# A process that is killed starts again, from the stored summands.
ATTEMPTS = 3
# After this long, `shoal job list` says whom a sum waits for.
PATIENCE_S = 3.0


class AnalysisFailed(UserError):
    """An analysis cannot go on. `end` tells the other sites why, without any of the data."""

    def __init__(self, local: str, shared: str, is_general: bool = False) -> None:
        super().__init__(local)
        self.end = End(outcome="failed", reason=shared[:REASON_MAX], is_general=is_general)


def plan_of(job: Job) -> dict[str, Any]:
    """Return the fields of the `Plan` of a job that has started (analysis_process.py)."""
    assert job.start is not None
    sites = job.participants
    uses = Counter(each.name for each in sites.values())
    names = {
        site: each.name if uses[each.name] == 1 else f"{each.name} ({site[:8]})"
        for site, each in sites.items()
    }
    return {
        "start": job.start.id,
        # By name, because the first site is the reference of a term for the site.
        "sites": dict(sorted(names.items(), key=lambda item: item[1])),
        "request": job.terms.analysis,
        "limits": [each.body.limits or {} for each in sites.values()],
        "is_secure": job.terms.is_secure,
        "parties": parties_of(job),
    }


async def run(board: Board, job: Job, checked: DataCheck) -> str:
    """Return the hash of the result; raises UserError."""
    site = board.site
    plan = plan_of(job)
    order = {
        "plan": plan,
        "place": str(site.place(job)),
        "node": str(site.directory),
        "release": {
            "job": job.id,
            "name": job.terms.name,
            "dataset": job.terms.dataset,
            "time": timestamp(time.time()),
        },
        "source": checked.dataset.source,
    }
    board.report(job, Condition.STARTING)
    for _ in range(ATTEMPTS):
        async with running("shoal.node.jobs.analysis_process", answers=True) as process:
            assert process.stdin is not None and process.stdout is not None
            process.stdin.write(json.dumps(order).encode() + b"\n")
            while line := await process.stdout.readline():
                message = json.loads(line)
                if "root" in message:
                    return str(message["root"])
                if "sum" not in message:
                    raise AnalysisFailed(**message)
                board.written.notify()
                await _fetch_summands(board, job, message["sum"], [*plan["sites"]])
                if process.returncode is None:
                    process.stdin.write(b"\n")
    raise UserError("its process ended repeatedly; see the node's log")


async def _fetch_summands(board: Board, job: Job, number: int, sites: Sequence[str]) -> None:
    tasks = {
        asyncio.create_task(
            download(board, job, file_name(number, place), [site], bytes_max=BYTES_MAX)
        ): site
        for place, site in enumerate(sites)
    }
    try:
        board.report(job, Condition.IDLE, position=Position(number, own=(number + 1, 0)))
        while pending := (await asyncio.wait(tasks, timeout=PATIENCE_S))[1]:
            names = job.site_names([tasks[it] for it in pending])
            board.report(job, Condition.IDLE, f"this site is waiting for {names}")
        await asyncio.gather(*tasks)
        board.report(job, Condition.WORKING)
    finally:
        for task in tasks:
            task.cancel()


def keep_certificate(job: Job, place: Path) -> None:
    """Store the records of an analysis beside its result, so that both can be verified offline."""
    # Without it, a key that is stolen later unmasks no stored part.
    (place / SEED_FILE).unlink(missing_ok=True)
    if job.terms.kind == "analysis" and (place / RESULT_FILE).is_file():
        content = json.dumps([each.to_json() for each in job.history], indent=1).encode()
        # The daemon and a command that waits for the result both get here at the job's end.
        with locked(place):
            write_durably(place / CERTIFICATE, content)
