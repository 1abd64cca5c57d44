"""A server that loads the large libraries once and forks a process for each client (client.py).

Loading torch and transformers takes seconds, which is longer than most processes of the tests live.
`multiprocessing` has such a server too, but only for functions: this one runs command lines, also
those of shells and of the examples.
"""

import atexit
import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fcntl import F_DUPFD, fcntl
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

LOADED = (
    "torch._dynamo",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.llama.modeling_llama",
    "transformers.pipelines",
    "transformers.trainer",
    "peft",
    "dp_accounting",
    "shoal.cli.entry",
    "shoal.node.daemon.daemon",
    "shoal.jobs.site_extension",
    "shoal.training.session",
)
# Shoal sets these before it loads the libraries that read them.
SETTINGS = {
    "OMP_NUM_THREADS": "1",
    "OMP_WAIT_POLICY": "PASSIVE",
    "TRANSFORMERS_VERBOSITY": "error",
    "USE_HUB_KERNELS": "0",
}
# A client with other values of variables that begin so needs an interpreter of its own.
READ_AT_START = ("CXX", "HF_", "LANG", "LC_ALL", "PYTHONHASHSEED", "PYTHONIOENCODING", "PYTHONUTF8")
# With this variable, a forked process starts ordinary interpreters, which a test can examine.
REAL_CHILDREN = "FORKING_PYTHON_REAL_CHILDREN"
REQUEST_BYTES_MAX, FILES_MAX = 1 << 18, 64


@contextmanager
def forking_python() -> Iterator[Path]:
    """Run a server; yields the program to start instead of `python`."""
    with tempfile.TemporaryDirectory(prefix="shoal-forks-") as place:
        python = Path(place) / "python"
        client = Path(__file__).with_name("client.py")
        python.write_text(f'#!/bin/sh\nexec "{sys.executable}" -IS "{client}" "{place}" "$@"\n')
        python.chmod(0o755)
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"{place}/socket")
            listener.listen()
            server = subprocess.Popen(
                [sys.executable, __file__, place, str(listener.fileno())],
                stdin=subprocess.PIPE,
                pass_fds=[listener.fileno()],
                # pyarrow would start a thread, and a process with threads should not fork.
                env=os.environ | SETTINGS | {"JE_ARROW_MALLOC_CONF": "background_thread:false"},
                process_group=0,
            )
        # It ends with its input.
        with server:
            yield python


def _next_client(listener: socket.socket) -> socket.socket:
    """Serve until the input ends. Returns only in a new process, with its client."""
    while sys.stdin not in select.select([sys.stdin, listener], [], [])[0]:
        # Not before the first client, since most runs of a few tests have none.
        gc.disable()
        for name in LOADED:
            import_module(name)
        gc.freeze()
        client, _ = listener.accept()
        if os.fork() == 0:
            listener.close()
            gc.enable()
            return client
        client.close()
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    os._exit(0)


def _watch(pid: int, client: socket.socket) -> NoReturn:
    """Tell the client how its process ends; kill that if the client or the tests end first."""
    ended, running = os.pipe()

    def wait() -> None:
        # Not reaped yet, so that its id is not reused before it is killed.
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        os.close(running)

    threading.Thread(target=wait).start()
    with suppress(OSError):
        client.send(str(pid).encode())
        select.select([ended, client, sys.stdin], [], [])
    os.kill(pid, signal.SIGKILL)
    # Its starter can only signal the group of the client, which has nobody else in it.
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with suppress(OSError):
        client.send(str(code).encode())
    os._exit(0)


def _can_serve(request: dict[str, Any]) -> bool:
    wanted = request["environment"]
    names = [name for name in (*wanted, *os.environ) if name.startswith(READ_AT_START)]
    first = request["words"][0]
    return (
        all(wanted.get(name) == os.environ.get(name) for name in names)
        and request["network"] == os.readlink("/proc/self/ns/net")
        and (first in ("-m", "-c", "-", "-P") or not first.startswith("-"))
    )


def _inherit(request: dict[str, Any], files: list[int]) -> None:
    """Take on what a child of the client would have."""
    aside = [fcntl(file, F_DUPFD, max(request["files"]) + 1) for file in files]
    for file in files:
        os.close(file)
    for file, number in zip(aside, request["files"], strict=True):
        os.dup2(file, number)
        os.close(file)
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", 1, errors="backslashreplace", closefd=False)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if request["session"] != os.getsid(0):
        os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.path[:1] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    import_module("numpy").random.seed()
    import_module("torch").default_generator.seed()


def _run(words: list[str], place: Path) -> None:
    """Do what `python WORDS` does."""
    # What it starts is forked too, such as the process of each job at each site.
    if REAL_CHILDREN not in os.environ:
        sys.executable = str(place / "python")
        import_module("multiprocessing").set_executable(sys.executable)
    is_path_safe = words[0] == "-P"
    first, *rest = words[is_path_safe:]
    if first == "-m":
        sys.argv = rest
        if not is_path_safe:
            sys.path.insert(0, os.getcwd())
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
        return
    if first in ("-c", "-"):
        script = place / f"{os.getpid()}.py"
        script.write_text(rest.pop(0) if first == "-c" else sys.stdin.read())
        sys.path.insert(0, os.getcwd())
    else:
        script = Path(first).absolute()
        sys.path.insert(0, str(script.parent))
    sys.argv = [first, *rest]
    runpy.run_path(str(script), run_name="__main__")


def _leave(codes: list[object]) -> None:
    """Exit without unloading the libraries, which would copy all their pages.

    codes: the command's exit code; empty after an exception, which is left to the interpreter.
    """
    if codes and isinstance(code := codes[0] or 0, int):
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(code)


def main() -> None:
    """Serve; in each forked process, run its command."""
    codes: list[object] = []
    # The first to be registered is the last to be called.
    atexit.register(_leave, codes)
    place = Path(sys.argv[1])
    with _next_client(socket.socket(fileno=int(sys.argv[2]))) as client:
        data, files, _, _ = socket.recv_fds(client, REQUEST_BYTES_MAX, FILES_MAX)
        if not data or not _can_serve(request := json.loads(data)):
            os._exit(0)
        if pid := os.fork():
            for file in files:
                os.close(file)
            _watch(pid, client)
    _inherit(request, files)
    try:
        _run(request["words"], place)
        sys.exit()
    except SystemExit as end:
        codes.append(end.code)
        raise


if __name__ == "__main__":
    main()
