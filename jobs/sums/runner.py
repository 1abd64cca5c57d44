"""Runs an analysis of tables: the daemon moves the summands, and a process does the rest."""

import asyncio
import json
import time
from asyncio.subprocess import Process
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import Any

from shoal.analysis.result_file import RESULT_FILE
from shoal.jobs.core.activity import Condition, Position
from shoal.jobs.core.board import Board
from shoal.jobs.core.files import follow_summands
from shoal.jobs.core.job import Job
from shoal.jobs.core.parties import parties_of
from shoal.jobs.core.processes import exit_text, first_of, next_line
from shoal.jobs.core.records import REASON_MAX, End
from shoal.jobs.core.site import DataCheck
from shoal.jobs.sums.summands import SEED_FILE
from shoal.node.common.atomic_files import locked, sync, write_durably
from shoal.node.common.clock import time_text
from shoal.node.common.errors import UserError
from shoal.node.common.signals import Signal, Watch
from shoal.node.verify.agreement import CERTIFICATE

# A process that is killed starts again, from the stored summands.
ATTEMPTS = 3
# After this long, `shoal job list` says whom a sum waits for.
PATIENCE_S = 3.0
Starter = Callable[[], AbstractAsyncContextManager[Process]]


class AnalysisFailed(UserError):
    """An analysis cannot go on. `end` tells the other sites why, without any of the data."""

    def __init__(self, local: str, shared: str, is_general: bool = False) -> None:
        super().__init__(local)
        self.end = End(outcome="failed", reason=shared[:REASON_MAX], is_general=is_general)


def plan_of(job: Job) -> dict[str, Any]:
    """Return the fields of the `Plan` of a job that has started (analysis_process.py)."""
    assert job.start is not None
    sites, is_evaluation = job.participants, job.proposal.kind == "evaluation"
    uses = Counter(each.name for each in sites.values())
    names = {
        site: each.name if uses[each.name] == 1 else f"{each.name} ({site[:8]})"
        for site, each in sites.items()
    }
    return {
        "start": job.start.id,
        # By name, because the first site is the reference of a term for the site.
        "sites": dict(sorted(names.items(), key=lambda item: item[1])),
        "request": job.proposal.analysis or job.proposal.evaluation,
        "limits": [each.body.limits or {} for each in sites.values()],
        "is_secure": job.proposal.is_secure or is_evaluation,
        "parties": parties_of(job),
        **({"scored": job.proposal.dataset} if is_evaluation else {}),
    }


async def run(board: Board, job: Job, checked: DataCheck, start: Starter) -> str:
    """Return the hash of the result of the process that `start` yields; raises UserError."""
    site = board.site
    plan = plan_of(job)
    order = {
        "plan": plan,
        "place": str(site.place(job)),
        "node": str(site.directory),
        "disclosure": {
            "job": job.id,
            "name": job.proposal.name,
            "dataset": job.proposal.dataset,
            "time": time_text(time.time()),
        },
        "source": checked.dataset.source,
        "settings": site.settings.model_dump_json(exclude_unset=True, exclude={"node": {"proxy"}}),
    }
    board.report(job, Condition.STARTING)
    (site.place(job) / "sums").mkdir(exist_ok=True)
    parts = _Parts(board, job, [*plan["sites"]])
    return str(await first_of(_drive(board, order, parts, start), parts.follow()))


async def _drive(
    board: Board,
    order: dict[str, Any],
    parts: _Parts,
    start: Starter,
) -> str:
    for _ in range(ATTEMPTS):
        async with start() as process:
            assert process.stdin is not None and process.stdout is not None
            if process.returncode is not None:
                continue
            process.stdin.write(json.dumps(order).encode() + b"\n")
            while line := await next_line(process, parts.at_work):
                if (message := json.loads(line)).pop("is_check", False):
                    continue
                if "root" in message:
                    return str(message["root"])
                if "sum" not in message:
                    raise AnalysisFailed(**message)
                board.written.notify()
                await parts.wait(message["sum"])
                if process.returncode is None:
                    process.stdin.write(b"\n")
    raise UserError(
        f"its process {exit_text(await process.wait())}, repeatedly; see the node's log"
    )


class _Parts:
    """The summands that have arrived from the other sites."""

    def __init__(self, board: Board, job: Job, sites: Sequence[str]) -> None:
        self._board, self._job, self._sites = board, job, sites
        self._counts = {each: 0 for each in sites if each != board.site.id}
        self._changed, self._position = Signal(), Position()

    async def follow(self) -> None:
        """Fetch them, with one call to each site. Never returns."""
        streams = (
            follow_summands(
                self._board, self._job, it, self._sites.index(it), partial(self._note, it)
            )
            for it in self._counts
        )
        await first_of(*streams, asyncio.Event().wait())

    def _note(self, site: str, count: int) -> None:
        self._counts[site] = count
        self._changed.notify()

    def at_work(self) -> None:
        """Report a step, so that long scoring or training alone is not taken for a stall."""
        sums, steps = self._position.own
        self._position = self._position._replace(own=(sums, steps + 1))
        self._board.report(self._job, Condition.WORKING, position=self._position)

    async def wait(self, number: int) -> None:
        """Return when all parts of a sum are stored."""
        board, job, watch = self._board, self._job, Watch(self._changed)
        self._position = Position(number, own=(number + 1, 0))
        board.report(job, Condition.IDLE, position=self._position)
        patience_ends = time.monotonic() + PATIENCE_S
        while late := [site for site, count in self._counts.items() if count <= number]:
            if time.monotonic() >= patience_ends:
                board.report(
                    job, Condition.IDLE, f"this site is waiting for {job.site_names(late)}"
                )
            await watch.wait(PATIENCE_S)
        board.report(job, Condition.WORKING)


def keep_certificate(job: Job, place: Path, *, unless_kept: bool = False) -> None:
    """Store the records of an analysis beside its result, so that both can be verified offline."""
    if not job.proposal.is_summed or not place.is_dir():
        return
    # The daemon and a command both get here at the job's end, and `shoal job remove` may follow.
    with locked(place):
        # Without it, a key that is stolen later unmasks no stored part.
        (place / SEED_FILE).unlink(missing_ok=True)
        if not (place / RESULT_FILE).is_file() or (unless_kept and (place / CERTIFICATE).exists()):
            return
        for path in (place / "sums").glob("*-*"):
            with path.open("rb") as file:
                sync(file.fileno())
        content = json.dumps([each.to_json() for each in job.history], indent=1).encode()
        write_durably(place / CERTIFICATE, content)
