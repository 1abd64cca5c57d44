"""Takes each job of the mesh through its life on this node, and answers other sites about it.

    proposed -> its draft arrives -> the site decides -> started -> queued -> running -> ended

Every step can be repeated, and follows from the stored records, so a restart resumes all jobs.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial

import structlog

from shoal.consensus.ledger.ledger import Ledger
from shoal.jobs.core import exchange, files
from shoal.jobs.core.activity import Condition
from shoal.jobs.core.board import Board, logged
from shoal.jobs.core.consent import Unacceptable, accepts_automatically, decide, is_current, renewed
from shoal.jobs.core.description import listing
from shoal.jobs.core.job import ACCEPTED, NOT_ASKED, UNDECIDED, Job
from shoal.jobs.core.parties import Inviters, initial_members, keep_inviters
from shoal.jobs.core.places import claim
from shoal.jobs.core.processes import exit_text, first_of, running
from shoal.jobs.core.records import REASON_MAX, SUMS_MAX, End, Start, Stop
from shoal.jobs.core.scheduling import blockers, waits_for
from shoal.jobs.core.site import FAILURE_FILE, DataCheck, Site, read_opened_sums
from shoal.jobs.core.standing import Standing
from shoal.jobs.core.store import FILE_NAME, Store
from shoal.jobs.core.watcher import Watcher
from shoal.jobs.kinds.analysis.standby import Standby
from shoal.jobs.kinds.analysis.stored_answers import repeat
from shoal.jobs.kinds.evaluation.follow_ups import is_agreed
from shoal.jobs.kinds.evaluation.proposing import propose_follow_ups
from shoal.jobs.kinds.evaluation.runner import run_evaluation
from shoal.jobs.kinds.model.exposure import begin_record, refusal_to_run
from shoal.jobs.kinds.model.model_run import ModelRun, last_checkpoint
from shoal.jobs.network.inspection import ListJobs
from shoal.jobs.network.service import CALL_S, MemberSite, Pushed, Signed, SiteReport, Streams
from shoal.jobs.releases.host import ReleaseHost
from shoal.jobs.sums import runner as analysis_run
from shoal.node.common.addresses import split_address
from shoal.node.common.clock import now_ms
from shoal.node.common.errors import PeerError, UserError
from shoal.node.common.signals import Signal, Watch
from shoal.node.common.threads import aside
from shoal.node.network.links import Links
from shoal.training.process import release_memory

log = structlog.get_logger()

AGAIN_S, PROBE_S, CONSENT_POLL_S = 10.0, 2.0, 0.5
# How long a connection waits for a job's process to listen. Its caller gives up after 5 s.
LISTEN_WAIT_S, LISTEN_POLL_S = 4.0, 0.05
# Sites end a job within seconds of each other. One that still calls after this has missed the end,
# and the job's process then runs again until it has had no connection for IDLE_S.
LATE_S, IDLE_S = 20.0, 60.0
STRANDED = "the other sites finished without it, and have removed the job's files"


class Supervisor:
    """The jobs of one node."""

    def __init__(
        self,
        site: Site,
        links: Links,
        ledger: Callable[[], Ledger],
        ledger_changed: Signal,
        names: dict[bytes, str],
    ) -> None:
        """`names` has the members' names as the node has last heard them."""
        self.board = Board(site, links, ledger)
        self._watcher, self._names = Watcher(self.board), names
        self._me, self._ledger_changed = site.id, ledger_changed
        self._runs: dict[str, ModelRun] = {}
        self._connections: Counter[str] = Counter()
        self._late = asyncio.Queue[Job]()
        # Reading data for a decision takes as much memory as training on it may.
        self._checking = asyncio.Lock()
        self._standby = Standby(site)
        self._releases = ReleaseHost(self.board)

    async def run(self) -> None:
        """Run until cancelled. A fault of a job never stops the node."""
        board, tasks = self.board, dict[str, asyncio.Task[None]]()
        watch = Watch(board.changed)
        with logged():
            if (board.site.directory / FILE_NAME).exists():
                await board.using(Store.follow_directories, writes=True)
        with logged():
            await board.refresh()
        async with asyncio.TaskGroup() as group:
            group.create_task(exchange.spread(board))
            group.create_task(self._follow_mesh())
            group.create_task(self._watcher.run())
            group.create_task(self._releases.run())
            group.create_task(self._keep_inviters())
            group.create_task(self._standby.run())
            group.create_task(self._serve_late_sites(group))
            while True:
                had_jobs = bool(tasks)
                tasks = {job_id: task for job_id, task in tasks.items() if not task.done()}
                for job_id in board.jobs.keys() - tasks.keys():
                    tasks[job_id] = group.create_task(self._tend(board.jobs[job_id]))
                    tasks[job_id].add_done_callback(lambda _: board.changed.notify())
                if had_jobs and not tasks:
                    release_memory()
                await watch.wait()

    async def _follow_mesh(self) -> None:
        watch = Watch(self._ledger_changed, self.board.links.changed)
        while True:
            await watch.wait()
            if self.board.last:
                self.board.changed.notify()

    async def _keep_inviters(self) -> None:
        site, watch, kept = self.board.site, Watch(self._ledger_changed), None
        with logged():
            initial = await aside(partial(initial_members, site), None)
            while True:
                if (lineage := Inviters.of(self.board.ledger(), initial)) != kept:
                    with logged():
                        await aside(partial(keep_inviters, site.directory, lineage), None)
                        kept = lineage
                await watch.wait()

    async def _tend(self, job: Job) -> None:
        board = self.board
        if not job.start:
            board.activities.pop(job.id, None)
        with logged(job, board):
            if job.decision(self._me) != NOT_ASKED:
                await aside(partial(claim, board.site.place(job), job.id), None)
            job = await first_of(self._live(job), self._prepare(job))
            await aside(partial(analysis_run.keep_certificate, job, board.site.place(job)), None)
            await board.close(job)
            return
        await asyncio.sleep(AGAIN_S)

    async def _live(self, job: Job) -> Job:
        """Return the job once it is over at all sites."""
        board = self.board
        if job.proposer == self._me:
            await self._start(job)
        job = await board.until(job, lambda it: it.start or it.obstacle(board.departed))
        if self._me in job.participants and self._me not in job.ends:
            await board.say(job, await self._take_part(job))
        if job.proposer == self._me and (job.proposal.alone or job.proposal.parent_height):
            with logged(job):
                now = board.jobs.get(job.id, job)
                await aside(partial(propose_follow_ups, board.site, now, board.departed), None)
        # Other sites' jobs decide how long this site's are queued.
        job = await board.until(job, lambda it: it.is_over(board.departed))
        if obstacle := job.obstacle(board.departed):
            await board.note(job, "stopped", obstacle)
        return job

    async def _prepare(self, job: Job) -> None:
        """Fetch a proposal's draft, and decide on it if the policy says so. Never returns."""
        board, site = self.board, self.board.site
        if job.decision(self._me) != NOT_ASKED and self._me not in job.ends:
            try:
                await files.fetch_draft(board, job)
                job = board.jobs[job.id]
                is_open, decision = not (job.start or job.stop), job.decision(self._me)
                if is_open and decision == UNDECIDED:
                    is_automatic = accepts_automatically(site.settings.policy, job) or (
                        job.proposal.kind == "evaluation" and await self._is_agreed(job)
                    )
                    await board.note(job, "proposed", "checking the data" * is_automatic)
                    if is_automatic:
                        await self._decide(job)
                elif is_open and decision == ACCEPTED and job.proposal.kind == "analysis":
                    await self._standby.prepare(job)
            except UserError as error:
                await board.note(job, "proposed", str(error))
        await asyncio.Event().wait()

    async def _is_agreed(self, job: Job) -> bool:
        return is_agreed(await aside(self.board.site.jobs_by_id, None), job, self._me)

    async def _decide(self, job: Job) -> None:
        async def decided(why: str) -> None:
            await self.board.refresh()
            await self.board.note(job, "proposed", why)

        if job.proposal.kind == "analysis":
            await self._standby.prepare(job, decided)
        elif job.proposal.kind in ("program", "evaluation"):
            # Only the site's program, or the job itself, reads such data.
            await decided(await aside(partial(decide, self.board.site, job), None))
        else:
            async with self._checking:
                await decided(await self._decide_in_process(job))

    async def _decide_in_process(self, job: Job) -> str:
        async with running("shoal.jobs.core.deciding", job.id, answers=True) as process:
            assert process.stdin is not None and process.stdout is not None
            settings = self.board.site.settings.model_dump_json(
                exclude_unset=True, exclude={"node": {"proxy"}}
            )
            process.stdin.write(settings.encode() + b"\n")
            why = (await process.stdout.read()).decode(errors="replace").strip()
            code = await process.wait()
            return f"the check of the data {exit_text(code)}; see the node's log" if code else why

    async def _start(self, job: Job) -> None:
        """As the proposer, start the job when enough sites have accepted."""
        board, loop, ready_at = self.board, asyncio.get_running_loop(), None
        watch = Watch(board.changed)
        while not ((job := board.jobs[job.id]).start or job.stop):
            ready, undecided = job.ready(board.departed), job.undecided(board.departed)
            ready_at = (ready_at or loop.time()) if ready else None
            left_s = None
            if ready_at and job.proposal.wait_s is not None:
                left_s = ready_at + job.proposal.wait_s - loop.time()
            if why := job.shortfall(board.departed):
                await board.say(job, Stop(reason=why[:REASON_MAX]))
            elif not ready or (undecided and (left_s is None or left_s > 0)):
                await watch.wait(left_s)
            elif not (why := await self._exposure(job, [each.author for each in ready])):
                await board.say(job, Start(accepted=[each.id for each in ready]))
            elif undecided:
                # The sites that have yet to answer may make it safe.
                await watch.wait()
            else:
                await board.say(job, Stop(reason=why[:REASON_MAX]))

    async def _exposure(self, job: Job, sites: Sequence[str]) -> str:
        return await aside(partial(refusal_to_run, self.board.site, job, sites), None)

    async def _take_part(self, job: Job) -> End:
        """Run a job here, and return how it has ended."""
        board, place = self.board, self.board.site.place(job)
        over = board.until(job, lambda it: not it.is_active_at(self._me, board.departed))
        try:
            end: End | Job = await first_of(over, self._run_in_turn(job), self._stranded(job))
        except UserError as error:
            (place / FAILURE_FILE).write_text(f"{error}\n", encoding="utf-8")
            # Other error text may name files or records, so it stays here.
            reason = error.shared if isinstance(error, Unacceptable) else "it failed at that site"
            end = End(outcome="failed", reason=reason[:REASON_MAX])
            end = error.end if isinstance(error, analysis_run.AnalysisFailed) else end
        if isinstance(end, Job):
            end = End(outcome="stopped")
        if job.proposal.is_summed:
            return end
        height, root = await aside(partial(last_checkpoint, place), None)
        sums = await aside(partial(self._opened_sums, job), None)
        return End(outcome=end.outcome, reason=end.reason, height=height, root=root, sums=sums)

    def _opened_sums(self, job: Job) -> list[int] | None:
        site = self.board.site
        if (sums := read_opened_sums(site.place(job))) is None:
            return None if site.has_begun(job) else []
        return [*map(job.as_bits, sums[:SUMS_MAX])]

    async def _stranded(self, job: Job) -> End:
        await self._watcher.until_stranded(job)
        return End(outcome="stopped", reason=STRANDED)

    async def _run_in_turn(self, job: Job) -> End:
        board = self.board

        def ahead(it: Job, *, everywhere: bool) -> list[Job]:
            sites = board.present if everywhere else {self._me}
            return blockers(it, board.jobs.values(), sites, board.departed, board.turns)

        watch, paused = Watch(board.changed), self._watcher.paused_for
        # The other sites of a job that has run before will not wait for this one.
        is_new = not board.site.has_begun(job)
        while True:
            while earlier := ahead(board.jobs[job.id], everywhere=is_new):
                why, stall = f"waiting for job {waits_for(job, earlier).name}", paused.get(job.id)
                why += f", for which it made way when it stalled ({stall})" * bool(stall)
                board.report(job, Condition.QUEUED, why)
                await watch.wait()
            paused.pop(job.id, None)
            # An earlier job whose start arrives late interrupts this one, and so does a stall.
            overtaken = board.until(job, partial(ahead, everywhere=False))
            if isinstance(end := await first_of(self._run(job), overtaken), End):
                return end

    async def _run(self, job: Job) -> End:
        """Run a job, and start it again whenever the operator changes its dataset."""
        site = self.board.site

        async def changed(checked: DataCheck) -> None:
            # Polled, because consent must not depend on a command reaching the daemon.
            while await aside(partial(is_current, site, job, checked), None):  # noqa: ASYNC110
                await asyncio.sleep(CONSENT_POLL_S)

        while True:
            checked = await aside(partial(renewed, site, self.board.jobs[job.id]), None)
            if isinstance(end := await first_of(self._run_on(job, checked), changed(checked)), End):
                return end

    async def _run_on(self, job: Job, checked: DataCheck) -> End:
        board = self.board
        if job.repeats:
            return End(outcome="finished", root=await aside(partial(repeat, board.site, job), None))
        if job.proposal.kind == "analysis":
            root = await analysis_run.run(board, job, checked, partial(self._standby.process, job))
            return End(outcome="finished", root=root)
        if job.proposal.kind == "evaluation":
            return End(outcome="finished", root=await run_evaluation(board, job, checked))
        await aside(partial(begin_record, board.site, job), None)
        self._runs[job.id] = ModelRun(board, job, checked)
        try:
            await self._runs[job.id].train()
        finally:
            del self._runs[job.id]
        return End(outcome="finished")

    async def _serve_late_sites(self, group: asyncio.TaskGroup) -> None:
        while True:
            job = await self._late.get()
            if job.id not in self._runs and (checked := self.board.site.data_check(job)):
                self._runs[job.id] = ModelRun(self.board, job, checked)
                group.create_task(self._serve_late(job))

    async def _serve_late(self, job: Job) -> None:
        board = self.board

        async def idle() -> None:
            while True:
                await asyncio.sleep(IDLE_S)
                if not self._connections[job.id]:
                    return

        try:
            with logged(job):
                over = board.until(job, lambda it: it.is_over(board.departed))
                await first_of(self._runs[job.id].serve(), idle(), over)
        finally:
            del self._runs[job.id]

    # --- what other sites ask for (network/service.py) --------------------------------------------

    async def receive(self, caller: bytes, records: Sequence[Signed]) -> Pushed:
        """Store the records that are new and valid."""
        try:
            return await exchange.receive(self.board, records)
        except UserError as error:
            log.error("job.store-failed", why=str(error))
            raise PeerError("job-store", "this node cannot store records") from None

    async def sites(self, caller: bytes) -> list[MemberSite]:
        """Return the members, for this node's operator."""
        board = self.board
        if caller.hex() != self._me:
            raise PeerError("not-the-operator", "only this node's own key may list its sites")
        linked = board.links.connected
        answers = await asyncio.gather(*(exchange.probe(board, each, PROBE_S) for each in linked))
        known = dict(zip(linked, answers, strict=True))
        known[caller] = board.site.settings.node.name
        # A member that is busy or offline keeps the name that it last gave.
        self._names.update((peer, name) for peer, name in known.items() if name)
        members = board.ledger().members
        return [MemberSite(it, self._names.get(it, "")) for it in members]

    def reports(self, caller: bytes) -> list[SiteReport]:
        """Return what the open jobs are doing here, and for the operator also elsewhere."""
        if caller.hex() == self._me:
            return self._watcher.reports()
        return [each._replace(cause="") for each in self._watcher.own_reports()]

    def listing(self, loop: asyncio.AbstractEventLoop) -> ListJobs:
        """Return the function with which threads beside this loop list the jobs."""

        async def reports() -> list[SiteReport]:
            return self._watcher.reports()

        def ask() -> list[SiteReport]:
            return asyncio.run_coroutine_threadsafe(reports(), loop).result(CALL_S)

        return lambda name: listing(Standing(self.board.site, ask), name)

    def read_file(self, caller: bytes, job: str, name: str) -> AsyncGenerator[bytes]:
        """Yield a file of a job or of a release in pieces."""
        if self._releases.knows(job):
            return self._releases.for_site(caller.hex(), job, name)
        return files.serve(self.board, caller.hex(), job, name)

    def follower_refusal(self, invitation: bytes, release: str) -> str | None:
        """Return why an invitation does not let its bearer follow a release, or ""."""
        return self._releases.follower_refusal(invitation, release)

    def read_release(self, invitation: bytes, name: str) -> AsyncGenerator[bytes]:
        """Yield a file of a release in pieces, for a follower."""
        return self._releases.for_follower(invitation, name)

    @asynccontextmanager
    async def connection(self, caller: bytes, job: str) -> AsyncIterator[Streams]:
        """Connect another site of a job to this site's process for it."""
        try:
            async with asyncio.timeout(LISTEN_WAIT_S):
                reader, writer = await self._connect(caller.hex(), job)
        except TimeoutError:
            raise PeerError("job-not-running", "the job is not running on this node") from None
        self._connections[job] += 1
        try:
            yield reader, writer
        finally:
            self._connections -= Counter([job])
            writer.close()

    async def _connect(self, caller: str, job_id: str) -> Streams:
        board = self.board
        while True:
            if (job := board.jobs.get(job_id)) and job.start:
                if not job.is_active_at(caller, board.departed) and not job.has_finished(caller):
                    raise PeerError("not-a-participant", "this site does not take part in the job")
                if (run := self._runs.get(job_id)) and run.listen:
                    with suppress(OSError):
                        return await asyncio.open_connection(*split_address(run.listen))
                elif self._is_missed_by(job, caller):
                    self._late.put_nowait(job)
            await asyncio.sleep(LISTEN_POLL_S)

    def _is_missed_by(self, job: Job, caller: str) -> bool:
        is_late = job.has_finished(self._me) and caller not in job.ends
        return is_late and now_ms() / 1000 > job.ends[self._me].time_s + LATE_S
