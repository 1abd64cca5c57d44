"""The daemon's side of the exchanges between a job's programs (client/exchanges.py).

A site stores each part before another may fetch it, and never replaces one. After a crash, it
therefore goes on with the same parts, and no mask hides two different summands.
"""

import asyncio
import json
import os
import re
import shutil
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import NoReturn

from shoal.aggregation.sums.ciphers import KEY_BYTES, is_sound, public_key
from shoal.client.array_files import read_arrays, read_header, write_arrays
from shoal.client.exchanges import FOLDER, request_path, result_path
from shoal.client.ipc import listen
from shoal.jobs.core.board import Board
from shoal.jobs.core.files import fetch_file, pause_s
from shoal.jobs.core.job import Job
from shoal.jobs.core.runner import JobFailed
from shoal.jobs.exchanges.protocol import PART_BYTES_MAX, Broken, Outcome, Seat, Steps, exchange
from shoal.jobs.sums.plan import site_names
from shoal.jobs.sums.summands import pair_keys
from shoal.node.common.atomic_files import locked, write_durably
from shoal.node.common.errors import PeerError
from shoal.node.common.signals import Signal, Watch
from shoal.node.common.threads import aside
from shoal.node.network.transfer_messages import WantFile
from shoal.node.network.transfers import FetchFailed

# The number of the exchange, the step, and the place of the site that the part is for.
PART = re.compile(rf"{FOLDER}/sent/[0-9]{{1,12}}-[0-2]-([0-9]{{1,2}}|all)")
SEED = "seed"
# A site may train for hours before it has its part, so the pause between attempts stays short.
FAILURES_COUNTED = 3


class ExchangeHost:
    """The exchanges of one job at one site."""

    def __init__(
        self, board: Board, job: Job, tell: Callable[[Sequence[str]], None] = lambda late: None
    ) -> None:
        """`tell` receives the ids of the sites that an exchange waits for, whenever they change."""
        assert job.start is not None, "it has participants"
        self._board, self._job, self._tell = board, job, tell
        self._folder = board.site.place(job) / FOLDER
        names = site_names(job)
        self._sites = [*names]
        sites = {bytes.fromhex(site): name for site, name in names.items()}
        self._seat = Seat(bytes.fromhex(job.start.id), sites, self._sites.index(board.site.id))
        self._changed, self._answers = Signal(), set[asyncio.Task[None]]()
        self._folder.mkdir(mode=0o700, exist_ok=True)
        (self._folder / "sent").mkdir(exist_ok=True)

    async def serve(self) -> NoReturn:
        """Complete each request of the site's program, until cancelled; raises JobFailed."""
        # The socket's own path was only temporary, so asyncio must not look at it.
        server = await asyncio.start_unix_server(
            self._accept, sock=listen(self._folder), cleanup_socket=False
        )
        try:
            await self._complete_requests()
        except Broken as error:
            raise JobFailed(str(error), str(error)) from None
        finally:
            server.close()
            for each in self._answers:
                each.cancel()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._answers.add(task := asyncio.create_task(self._answer(reader, writer)))
        task.add_done_callback(self._answers.discard)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        watch = Watch(self._changed)
        with closing(writer), suppress(OSError, ValueError, KeyError):
            while line := await reader.readline():
                self._changed.notify()
                while not result_path(self._folder, int(json.loads(line)["number"])).exists():
                    await watch.wait()
                writer.write(b'{"word": "done"}\n')

    async def _complete_requests(self) -> NoReturn:
        watch, previous = Watch(self._changed), ""
        for number in count(1):
            request, result = request_path(self._folder, number), result_path(self._folder, number)
            while not (request.exists() or result.exists()):
                await watch.wait()
            if not result.exists():
                await self._complete(number, previous)
                self._changed.notify()
            previous = await aside(partial(self._tidy, number), None)
        raise AssertionError("the numbers have no end")

    def _tidy(self, number: int) -> str:
        """Delete what a complete exchange has made needless, and return its digest."""
        request_path(self._folder, number).unlink(missing_ok=True)
        # Every site has begun this exchange, so it has completed the one before. 0 has the keys.
        for path in self._folder.glob(f"sent/{number - 1}-*") if number > 1 else ():
            path.unlink(missing_ok=True)
        return str(read_header(result_path(self._folder, number))["digest"])

    async def _complete(self, number: int, previous: str) -> None:
        if not self._seat.keys:
            self._seat = self._seat._replace(keys=await self._agree_on_keys())
        request = await aside(partial(read_arrays, request_path(self._folder, number)), None)
        steps, parts = exchange(self._seat, number, previous, *request), None
        for step in count():
            found = await aside(partial(_advance, steps, parts), None)
            if isinstance(found, Outcome):
                await aside(partial(write_arrays, result_path(self._folder, number), *found), None)
                return
            parts = await self._swap(f"{number}-{step}", found)

    async def _agree_on_keys(self) -> list[bytes]:
        def private_key() -> bytes:
            with locked(self._folder):
                if not (path := self._folder / SEED).exists():
                    write_durably(path, os.urandom(KEY_BYTES), private=True)
            return path.read_bytes()

        private = await aside(private_key, None)
        publics = await self._swap("0-0", public_key(private))
        if wrong := [at for at, each in enumerate(publics) if not is_sound(each)]:
            raise Broken(f"{self._seat.names(wrong)} has sent an invalid key")
        return pair_keys(private, publics, self._seat.place)

    async def _swap(self, step: str, own: bytes | list[bytes]) -> list[bytes]:
        """Offer this site's parts of a step, and return what each site has for this one."""
        place = self._seat.place
        if isinstance(own, bytes):
            offered, wanted, kept = {"all": own}, "all", own
        else:
            offered = {str(at): each for at, each in enumerate(own) if at != place}
            wanted, kept = str(place), own[place]

        def store() -> None:
            # The thread of a run that was cancelled may still be writing.
            with locked(self._folder):
                for receiver, data in offered.items():
                    if not (path := self._folder / f"sent/{step}-{receiver}").exists():
                        write_durably(path, data)

        await aside(store, None)
        self._board.written.notify()
        late = [each for each in self._sites if each != self._board.site.id]
        self._tell(late)

        async def part_of(site: str) -> bytes:
            if site not in late:
                return kept
            data = await self._fetch(site, f"{FOLDER}/sent/{step}-{wanted}")
            late.remove(site)
            self._tell(late)
            return data

        return await asyncio.gather(*map(part_of, self._sites))

    async def _fetch(self, site: str, name: str) -> bytes:
        data, want = bytearray(), WantFile(self._job.id, name)
        for failures in count():
            with suppress(FetchFailed, PeerError):
                await fetch_file(self._board, site, want, data.extend, PART_BYTES_MAX, len(data))
                break
            await asyncio.sleep(pause_s(min(failures, FAILURES_COUNTED)))
        return bytes(data)


def _advance(steps: Steps[Outcome], parts: list[bytes] | None) -> bytes | list[bytes] | Outcome:
    try:
        return next(steps) if parts is None else steps.send(parts)
    except StopIteration as end:
        outcome: Outcome = end.value
        return outcome


def forget_exchanges(place: Path) -> None:
    """Delete the exchanges of a job that is over at all sites, and the key of their masks."""
    shutil.rmtree(place / FOLDER, ignore_errors=True)
