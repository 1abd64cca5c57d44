"""`python -m shoal.cli.job_node DIRECTORY`: the process in which a daemon runs one job's mesh."""

import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import structlog

from shoal.cli.exit_codes import exit_code_of
from shoal.node.common.grpc_environment import configure_grpc
from shoal.node.common.refusal import kept_in
from shoal.node.daemon.trainer_process import training_child
from shoal.node.jobs.processes import when_input_closes
from shoal.node.jobs.site import OUTCOME_FILE, read_data_check
from shoal.node.settings.node_settings import Settings, load_settings
from shoal.node.storage.genesis import load_document
from shoal.training.client.command import running_command
from shoal.training.process import loading


def _program(settings: Settings) -> AbstractContextManager[Any]:
    """Run the command that the site has registered with its dataset, if the job needs one."""
    place, train = settings.node.directory, settings.train
    checked = read_data_check(place)
    if not (checked and checked.dataset.command and train.program and train.enabled):
        return nullcontext()
    values = {"{node}": str(place), "{data}": checked.dataset.source, "{job}": place.name}
    command = [values.get(each, each) for each in checked.dataset.command]
    os.chdir(checked.dataset.cwd)
    return running_command(place, command) if "{weights}" in command else _running(command)


@contextmanager
def _running(command: list[str]) -> Iterator["subprocess.Popen[bytes]"]:
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as program:
        try:
            yield program
        finally:
            program.terminate()


def _run(place: Path) -> int:
    # The process of a daemon that was killed may still be stopping. The lock lasts until exit.
    fcntl.flock(os.open(place / "genesis", os.O_RDONLY), fcntl.LOCK_EX)
    structlog.contextvars.bind_contextvars(job=place.name)
    with kept_in(place):
        settings = load_settings(place)
        genesis, _ = load_document(place / "genesis")
        with training_child(settings.train) as child:
            when_input_closes(lambda: os.kill(os.getpid(), signal.SIGTERM))
            with loading():
                from shoal.node.daemon.daemon import run

            mesh = genesis.parameters
            has_end = bool(mesh.ends or mesh.rounds or genesis.budget)
            until_done = has_end and not (place / OUTCOME_FILE).exists()
            with _program(settings) as program:
                return run(settings, child, until_done=until_done, program=program)


def main() -> int:
    """Run the job until it has finished or the daemon stops; returns the exit code."""
    configure_grpc()
    # The daemon's own settings, such as its ports, do not apply here.
    for name in [it for it in os.environ if it.upper().startswith("SHOAL_") and "__" in it]:
        del os.environ[name]
    return exit_code_of(lambda: _run(Path(sys.argv[1])))


if __name__ == "__main__":
    sys.exit(main())
