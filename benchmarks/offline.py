"""How a follower behaves during and after a network outage: python -m benchmarks.offline

Prints one JSON line. Two nodes train on this machine, while `shoal follow` tracks their model and
receives one generation request per minute. It reaches them only through a proxy, which drops
everything for an hour while the mesh continues with one checkpoint every --pace seconds. The
training processes are paused between checkpoints, so that a slow machine can do other work.
"""

import argparse
import asyncio
import contextlib
import json
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from threading import Event, Thread
from typing import Any

import httpx
import psutil

from benchmarks.sizes import running, shoal
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.node_settings import load_settings

READ_BYTES = 1 << 16
ANSWER = {"prompt": "The import statement ", "max_tokens": 16}
ANSWER_S_MAX = 60.0
POLL_S = 0.2
# Checkpoints are kept cheap, because only their number matters here.
SETTINGS = ("mesh.local_steps=2", "mesh.rounds_per_checkpoint=2", "train.eval_batches=1")


class Line:
    """A proxy between the follower and the members' join ports. When cut, it drops all data."""

    def __init__(self) -> None:
        self.is_cut = False
        self.received_bytes = 0

    @asynccontextmanager
    async def to(self, address: str) -> AsyncIterator[str]:
        """Yield a local address that forwards to `address`."""
        host, _, port = address.rpartition(":")

        async def carry(mine: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
            if self.is_cut:
                # Like an unplugged cable: neither a refusal nor a response.
                while await mine.read(READ_BYTES):
                    pass
                await _close(back)
                return
            theirs, there = await asyncio.open_connection(host, int(port))
            await asyncio.gather(
                self._pump(mine, there, is_received=False),
                self._pump(theirs, back, is_received=True),
            )

        calls: list[asyncio.Task[None]] = []

        def accept(mine: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
            calls.append(asyncio.create_task(carry(mine, back)))

        (begin,) = free_ports(1)
        async with await asyncio.start_server(accept, "127.0.0.1", begin):
            yield f"127.0.0.1:{begin}"
        await asyncio.gather(*calls, return_exceptions=True)

    async def _pump(
        self, source: asyncio.StreamReader, target: asyncio.StreamWriter, *, is_received: bool
    ) -> None:
        with contextlib.suppress(ConnectionError):
            while data := await source.read(READ_BYTES):
                if not self.is_cut:
                    self.received_bytes += len(data) if is_received else 0
                    target.write(data)
                    await target.drain()
        await _close(target)


async def _close(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()


def height_of(node: Path) -> int:
    """Return the height of a member's newest checkpoint on disk, or 0 if there is none."""
    found = [int(each.name) for each in (node / "checkpoints").glob("[0-9]*")]
    return max(found, default=0)


@contextmanager
def at_pace(node: Path, training: Sequence[psutil.Process], seconds: float) -> Iterator[None]:
    """Limit the mesh to one checkpoint every `seconds`, until the block ends."""
    is_over = Event()

    def signal_all(number: signal.Signals) -> None:
        for process in training:
            process.send_signal(number)

    def keep_pace() -> None:
        while not is_over.is_set():
            began, height = time.monotonic(), height_of(node)
            signal_all(signal.SIGCONT)
            while height_of(node) == height and not is_over.wait(POLL_S):
                pass
            signal_all(signal.SIGSTOP)
            is_over.wait(max(0.0, began + seconds - time.monotonic()))

    thread = Thread(target=keep_pace)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
        signal_all(signal.SIGCONT)


class Follower:
    """A client of a running `shoal follow`."""

    def __init__(self, address: str) -> None:
        self._client = httpx.Client(
            base_url=f"http://{address}", timeout=ANSWER_S_MAX, trust_env=False
        )
        self.asked = 0
        self.answers_s: list[float] = []

    def health(self) -> tuple[int, int]:
        """Return the served height (0 if none) and the seconds since it was confirmed."""
        try:
            health = self._client.get("/health").json()
        except httpx.ConnectError:
            return 0, 0
        return int(health["shoal"]["height"]), int(health["unchecked_s"])

    def ask(self) -> None:
        """Request a completion, and record whether and how quickly it succeeded."""
        self.asked += 1
        began = time.monotonic()
        with contextlib.suppress(httpx.HTTPError):
            answer = self._client.post("/v1/completions", json=ANSWER)
            if answer.is_success and answer.json()["choices"][0]["text"]:
                self.answers_s.append(time.monotonic() - began)


def cut_off(line: Line, follower: Follower, node: Path, seconds: float) -> dict[str, Any]:
    """Cut the link, send a request per minute, restore it, and wait for the follower."""
    line.is_cut, cut_s = True, time.monotonic()
    while (left := cut_s + seconds - time.monotonic()) > 0:
        follower.ask()
        print(f"{left:.0f} s left; height, unchecked: {follower.health()}", file=sys.stderr)
        time.sleep(min(60.0, left))
    served, unchecked_s = follower.health()
    newest = height_of(node)
    line.is_cut, line.received_bytes, back_s = False, 0, time.monotonic()
    while follower.health()[0] < newest:
        time.sleep(POLL_S)
    took_s, received = time.monotonic() - back_s, line.received_bytes
    return {
        "cut_s": round(back_s - cut_s),
        "asked": follower.asked,
        "answered": len(follower.answers_s),
        "slowest_answer_s": round(max(follower.answers_s, default=0.0), 2),
        "said_unchecked_s": unchecked_s,
        "checkpoints_missed": newest - served,
        "current_after_s": round(took_s, 1),
        "received_bytes": received,
    }


def story(line: Line, nodes: Sequence[Path], minutes: float, pace: float) -> dict[str, Any]:
    """Run the mesh and a follower of it; returns what was measured."""
    mesh = nodes[0].parent
    with ExitStack() as stack:
        members = [
            stack.enter_context(running(node.with_suffix(".log"), "run", node)) for node in nodes
        ]
        while height_of(nodes[0]) == 0:
            time.sleep(POLL_S)
        training = [each for one in members for each in psutil.Process(one.pid).children(True)]
        stack.enter_context(at_pace(nodes[0], training, pace))
        invitation = shoal("invite", nodes[0], "--role", "follower").decode().strip()
        address = f"127.0.0.1:{free_ports(1)[0]}"
        words = ("--token", invitation, "--dir", mesh / "ward", "--listen", address)
        stack.enter_context(running(mesh / "ward.log", "follow", *words))
        follower = Follower(address)
        # Wait until it has followed at least one checkpoint.
        begun = height_of(nodes[0]) + 1
        while follower.health()[0] < begun:
            time.sleep(POLL_S)
        return cut_off(line, follower, nodes[0], 60 * minutes)


def advertise(node: Path, begins: str) -> None:
    """Give followers this address instead of the member's own."""
    path = node / "node.toml"
    text = path.read_text()
    path.write_text(text.replace('# join_advertise = ""', f'join_advertise = "{begins}"'))


async def measure(nodes: Sequence[Path], **how: float) -> dict[str, Any]:
    """Put the proxy in front of the members' join ports, and run the experiment."""
    line = Line()
    async with AsyncExitStack() as stack:
        for node in nodes:
            ends = load_settings(node).node.join_listen
            advertise(node, await stack.enter_async_context(line.to(ends)))
        return await asyncio.to_thread(story, line, nodes, **how)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--minutes", type=float, default=60, help="duration of the outage")
    parser.add_argument("--pace", type=float, default=60, help="seconds between checkpoints")
    parser.add_argument("--keep", type=int, default=2, help="checkpoints that members keep in full")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as place:
        mesh = Path(place) / "mesh"
        settings = (*SETTINGS, f"retention.keep_whole={args.keep}")
        words = [word for each in settings for word in ("--set", each)]
        shoal("init", mesh, "--nodes", 2, "--port", free_ports(2)[0], *words)
        facts = asyncio.run(measure(sorted(mesh.iterdir()), minutes=args.minutes, pace=args.pace))
    parameters = {"pace_s": args.pace, "keep_whole": args.keep}
    print(json.dumps({"benchmark": "offline", **parameters, **facts}))


if __name__ == "__main__":
    main()
