"""The Python that tests start: under pytest one whose processes are forked (server.py).

What measures a start, or asks what a command loads, uses `sys.executable` instead.
"""

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

PYTHON = os.environ.get("FORKING_PYTHON", sys.executable)


def pid_of(process: subprocess.Popen[bytes]) -> int:
    """The id of the process that does the work of a command."""
    assert isinstance(process.args, list)
    while process.args[0] == PYTHON != sys.executable and process.poll() is None:
        with suppress(FileNotFoundError):
            return int(os.readlink(Path(PYTHON).with_name(str(process.pid))))
        time.sleep(0.01)
    return process.pid


def send_signal(process: subprocess.Popen[bytes], number: int) -> None:
    """Signal that process itself, as SIGSTOP and SIGKILL cannot be passed on."""
    pid = pid_of(process)
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
