"""The process that checks an analysis's table waits a while, so that it need not read it again."""

import asyncio
import json
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from shoal.node.common.errors import UserError
from shoal.node.common.threads import aside
from shoal.node.jobs.consent import Unacceptable, decide, request_of, review
from shoal.node.jobs.job import Job
from shoal.node.jobs.processes import exit_text, running
from shoal.node.jobs.site import DataCheck, Site
from shoal.node.settings.policy import limits_of

MODULE, STANDBY_S = "shoal.node.jobs.analysis_process", 30.0
# Is called with the reason why the site has not accepted, or "".
Decided = Callable[[str], Awaitable[None]]


class Standby:
    """The waiting process of a site. There is at most one, since it holds a table."""

    def __init__(self, site: Site) -> None:
        self._site, self._ready = site, dict[str, tuple[Process, AsyncExitStack]]()
        self._checking = asyncio.Lock()

    @asynccontextmanager
    async def process(self, job: Job) -> AsyncIterator[Process]:
        """Yield the job's waiting process, or else a new one, and end it afterwards."""
        process, stack = self._ready.pop(job.id, (None, AsyncExitStack()))
        async with stack.pop_all() as own:
            if process is None:
                process = await own.enter_async_context(running(MODULE, answers=True))
            yield process

    async def prepare(self, job: Job, decided: Decided | None = None) -> None:
        """Read a job's table. With `decided`, also accept or decline the job."""
        try:
            dataset, _ = await aside(partial(review, self._site, job), None)
            request, limits = request_of(job), limits_of(self._site.settings.policy)
        except Unacceptable as error:
            await self._decide(job, error, decided)
            return
        check = {"source": dataset.source, "request": request.to_json(), "limits": limits.to_json()}
        async with AsyncExitStack() as stack:
            async with self._checking:
                process = await stack.enter_async_context(running(MODULE, answers=True))
                assert process.stdin is not None and process.stdout is not None
                process.stdin.write(json.dumps({"check": check}).encode() + b"\n")
                if decided and not (line := await process.stdout.readline()):
                    how = exit_text(await process.wait())
                    raise UserError(f"the check of the data {how}; see the node's log")
            self._ready = self._ready or {job.id: (process, stack)}
            try:
                if decided and "summary" in (found := json.loads(line)):
                    await self._decide(job, DataCheck(dataset, found["summary"]), decided)
                elif decided:
                    await self._decide(job, Unacceptable(found["local"], found["shared"]), decided)
                    return
                await asyncio.sleep(STANDBY_S * (job.id in self._ready))
            finally:
                self._ready.pop(job.id, None)

    async def _decide(
        self, job: Job, outcome: DataCheck | Unacceptable, decided: Decided | None
    ) -> None:
        if decided:
            await decided(await aside(partial(decide, self._site, job, outcome), None))
