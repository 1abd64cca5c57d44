"""What a crash leaves of a node's directory, and what people do about it.

A node that has forgotten what it signed must end by itself, at every start, and name the way back:
a new directory with a new key. That way is walked here, with the commands of docs/operate.md.
"""

import asyncio
import json
import os
import random
import shlex
import shutil
import time
from collections.abc import Callable
from math import inf
from pathlib import Path

from shoal.node.common.errors import BAD_INPUT, DAMAGED
from shoal.node.common.refusal import last_refusal
from shoal.node.settings.node_settings import CONFIG_NAME, load_settings
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from tests.chaos.cluster import SETTINGS, Cluster, node_id_of, place_of
from tests.chaos.observer import Observer
from tests.support.processes import CONSENT

WAY_BACK = "this key can no longer vote safely. To replace it"
# As a supervisor does it, or somebody who does not believe it.
STARTS = 2
POLL_S = 0.2
# Until a change of the voters that enough have approved must have taken place, or they try again.
EFFECT_S = 20.0


class Lost(Exception):
    """A member cannot come back."""


def tear_files(directory: Path) -> None:
    """Leave `boots` empty, and cut a file of the newest checkpoint short."""
    os.truncate(directory / "boots", 0)
    checkpoints = checkpoint_directories(directory)
    if not checkpoints:
        return
    newest = directory / "checkpoints" / str(max(checkpoints))
    files = sorted(path for path in newest.iterdir() if path.is_file())
    torn = random.Random(str(newest)).choice(files)
    os.truncate(torn, torn.stat().st_size // 2)


async def lose_settings(cluster: Cluster, index: int) -> None:
    """The settings of a node that is away are empty: it says how to get them back. Do that."""
    directory = cluster.directories[index]
    os.truncate(directory / CONFIG_NAME, 0)
    code = await cluster.until_refused(index, directory)
    _, found, way = last_refusal(directory).rpartition("restore the last working settings with: ")
    if code != BAD_INPUT or not found:
        raise Lost(f"{directory.name} ended with {code} and no way back from empty settings")
    copy, kept, path = shlex.split(way)
    assert copy == "cp"
    shutil.copy(kept, path)


async def forget(cluster: Cluster, observer: Observer, index: int, kind: str) -> None:
    """A node forgets what it has signed, and one with a new key takes its place."""
    original = cluster.directories[index]
    place = place_of(original, "forgetful")
    cluster.kill(index)
    if kind == "new-disk":
        await asyncio.to_thread(shutil.copytree, place_of(original, "backup"), place)
    else:
        await asyncio.to_thread(shutil.copytree, original, place)
    if kind == "torn-log":
        os.truncate(place / "safety.db-wal", 0)
    if kind == "old-disk":
        me, height = node_id_of(original), observer.height
        cluster.start(index)
        await until(lambda: observer.has_signed(me, above=height))
        cluster.kill(index)
    cluster.forgetful.append((place, original))
    for _ in range(STARTS):
        code = await cluster.until_refused(index, place)
        if code != DAMAGED or WAY_BACK not in last_refusal(place):
            raise Lost(f"{original.name} ended with {code} after a {kind}, and no way back")
    await _Successor(cluster, observer, index).take_over()


class _Successor:
    """A new node for a machine whose key must not sign again."""

    def __init__(self, cluster: Cluster, observer: Observer, index: int) -> None:
        self._cluster = cluster
        self._observer = observer
        self._index = index
        self._others = [each for each in range(len(cluster.directories)) if each != index]

    async def take_over(self) -> None:
        cluster, index = self._cluster, self._index
        old = cluster.directories[index]
        new = old.with_name(f"node{index}-{len(cluster.ever)}")
        await self._join(old, new)
        cluster.replace(index, new)
        cluster.start(index)
        gone, heir = node_id_of(old), node_id_of(new)
        await until(lambda: self._observer.role(index) in ("member", "validator"))
        await self._agree(
            "promote", heir, self._others, lambda: self._observer.role(index) == "validator"
        )
        everybody = [*self._others, index]
        await self._agree("expel", gone, everybody, lambda: self._observer.is_expelled(gone))

    async def _join(self, old: Path, new: Path) -> None:
        settings = load_settings(old)
        line = ""
        while not line:
            for other in self._others:
                directory = str(self._cluster.directories[other])
                code, printed = await self._cluster.shoal(
                    other, "invite", directory, "--role", "validator", *CONSENT
                )
                if code == 0:
                    line = printed.strip()
                    break
        where = ["--listen", settings.node.listen, "--advertise", settings.node.advertised]
        flags = [
            word
            for name, value in SETTINGS.items()
            for word in ("--set", f"{name}={json.dumps(value)}")
        ]
        words = ["join", "--token", line, "--dir", str(new), "--data", settings.train.data]
        words += CONSENT
        while True:
            code, _ = await self._cluster.shoal(self._index, *words, *where, *flags, "--no-start")
            if code == 0:
                return

    async def _agree(
        self, verb: str, member: str, voters: list[int], is_done: Callable[[], bool]
    ) -> None:
        """Have the voters approve a change until it has taken place."""
        while not is_done():
            for voter in voters:
                directory = str(self._cluster.directories[voter])
                await self._cluster.shoal(voter, verb, directory, member)
            await until(is_done, EFFECT_S)


async def until(condition: Callable[[], bool], seconds: float = inf) -> bool:
    """Wait for a condition; returns whether it came true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True
