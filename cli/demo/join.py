"""The node that joins the demo's mesh, using `shoal invite` and `shoal join` as a user would.

It joins after the others have finished their rounds, so that the measured time is that of joining
and not of sharing two cores with four training processes.
"""

import asyncio
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import IO

from shoal.cli.demo.processes import LOG_NAME, clean_environment
from shoal.node.common.errors import UserError

NAME = "newcomer"
# Generous, so that only a hung demo times out.
JOIN_SECONDS = 120.0
LOOK_SECONDS = 0.05
# Logged by a node after its first delta (node/daemon/rounds/loop.py).
FIRST_DELTA = '"delta.first"'


async def join_one_more(contact: Path, directory: Path) -> float:
    """Have the running node in `contact` issue an invitation, and join from `directory` with it.

    Returns the seconds from the start of `shoal join` to the first delta; raises UserError if
    there is none. Stops the new node.
    """
    line = await asyncio.to_thread(_invitation, contact)
    log = await asyncio.to_thread(_make_log, directory)
    command = [sys.executable, "-m", "shoal.node", "join", "--token", line]
    command += ["--dir", str(directory), "--data", "builtin:0/5", "--set", "train.max_rounds=1"]
    with log:
        began = time.monotonic()
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            env=clean_environment(),
            start_new_session=True,
        )
    try:
        return await _first_delta(process, directory / LOG_NAME, began)
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


def _make_log(directory: Path) -> IO[bytes]:
    directory.mkdir()
    return (directory / LOG_NAME).open("wb")


def _invitation(contact: Path) -> str:
    result = subprocess.run(
        [sys.executable, "-m", "shoal.node", "invite", str(contact)],
        env=clean_environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        raise UserError(f"{contact.name} could not create an invitation: {result.stderr.strip()}")
    return result.stdout.strip()


async def _first_delta(process: asyncio.subprocess.Process, log: Path, began: float) -> float:
    while time.monotonic() - began < JOIN_SECONDS:
        ended = process.returncode is not None
        output = await asyncio.to_thread(log.read_text, errors="replace")
        if FIRST_DELTA in output:
            return time.monotonic() - began
        if ended:
            raise UserError(f"the new node stopped: {output.strip().rpartition(chr(10))[2]}")
        await asyncio.sleep(LOOK_SECONDS)
    raise UserError(f"the new node sent no update within {JOIN_SECONDS:.0f} s; see {log}")
