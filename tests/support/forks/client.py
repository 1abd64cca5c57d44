"""Stands in for `python`: has the server fork a process (server.py), passes signals on to it, and
ends as it does. What the server cannot run gets an interpreter of its own.

    client.py DIRECTORY WORDS...

DIRECTORY/PID, by the id of this process, is a link to the id of the one that does the work.
"""

import json
import os
import signal
import socket
import sys
from contextlib import suppress


def inherited_files() -> list[int]:
    """The descriptors that this process was given."""
    found = []
    for number in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            if os.get_inheritable(number):
                found.append(number)
    return found


def main() -> None:
    """See the top of this file."""
    place, *words = sys.argv[1:]
    files = inherited_files()
    request = {
        # torchrun asks for unbuffered output, which no test needs.
        "words": words[1:] if words[0] == "-u" else words,
        "files": files,
        "directory": os.getcwd(),
        "environment": dict(os.environ),
        "session": os.getsid(0),
        "network": os.readlink("/proc/self/ns/net"),
    }
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    server.connect(f"{place}/socket")
    socket.send_fds(server, [json.dumps(request).encode()], files)
    pid = int(server.recv(32) or os.getpid())

    def pass_on(number: int, frame: object) -> None:
        with suppress(ProcessLookupError):
            os.kill(pid, number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, pass_on)
    link = f"{place}/{os.getpid()}"
    os.symlink(str(pid), f"{link}.new")
    os.replace(f"{link}.new", link)
    if pid == os.getpid():
        os.execv(sys.executable, [sys.executable, *words])
    # A pipe ends only when all have closed it.
    for file in files:
        os.close(file)
    code = int(server.recv(32))
    os.unlink(link)
    if code < 0:
        with suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    main()
