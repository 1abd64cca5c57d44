"""What macOS and Windows need, as far as Linux can show it."""

import asyncio
import errno
import fcntl
import os
import socket
import subprocess
import sys

import psutil
import pytest

from shoal.client import ipc
from shoal.node.common.atomic_files import write_durably
from shoal.node.daemon import trainer_process
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.database import Database
from tests.support.mesh import create_small_mesh
from tests.support.processes import materialised_height, run_node, wait_until
from tests.training.base_models import write_base
from tests.training.worker_process import TINY_MODEL

F_FULLFSYNC = 51


@pytest.mark.slow
def test_a_node_trains_without_fork_and_without_the_calls_that_only_linux_has(tmp_path):
    write_base(tmp_path, {**TINY_MODEL, "num_hidden_layers": 2})
    (tmp_path / "chats.csv").write_text(
        "question,answer\n" + "".join(f"Is {n}?,No.\n" for n in range(99))
    )
    (home,) = create_small_mesh(tmp_path / "mesh", nodes=1, base=tmp_path, lora={"layers": [1]})
    address = load_settings(home).node.inspect_listen
    program = (sys.executable, "-m", "tests.support.like_macos")
    node = run_node(home, f"train.data={tmp_path / 'chats.csv'}", program=program)
    try:
        wait_until(lambda: materialised_height(address) >= 2, [node])
        children = node.children()
    finally:
        code = node.stop()
    assert code == 0 and len(children) == 1 and not psutil.wait_procs(children, timeout=30)[1]
    assert "run once for each document" in node.events("training.layers")[0]["what"]
    assert not node.events("training.fallback")


def test_the_spawned_worker_ignores_modules_in_the_current_directory(tmp_path, monkeypatch):
    (tmp_path / "json.py").write_text("raise SystemExit")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(trainer_process, "FORKS", False)
    monkeypatch.setattr(trainer_process, "limit_threads", lambda _: None)
    child = trainer_process.TrainerChild(1)
    try:
        child.commands.sendall(b'{"cmd": "clear"}\n')
        with child.events.makefile("rb") as events:
            assert b"the first command must be configure" in events.readline()
    finally:
        child.close()


@pytest.mark.parametrize(
    ("failure", "calls"),
    [(0, ["full"] * 2), (errno.ENOTSUP, ["full", "fsync"] * 2), (errno.EIO, None)],
)
def test_files_are_flushed_from_the_cache_of_the_drive(tmp_path, monkeypatch, failure, calls):
    seen = []

    def control(descriptor, command):
        assert command == F_FULLFSYNC
        seen.append("full")
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda _: seen.append("fsync"))
    if calls is None:
        with pytest.raises(OSError, match="Input/output"):
            write_durably(tmp_path / "file", b"vote")
    else:
        write_durably(tmp_path / "file", b"vote")
        assert seen == calls


def test_votes_are_flushed_from_the_cache_of_the_drive(tmp_path):
    database = Database(tmp_path / "node.db")
    assert database._connection.execute("PRAGMA fullfsync").get == 1
    asyncio.run(database.close())


def test_a_program_reaches_a_node_with_a_long_path_without_proc(tmp_path, monkeypatch):
    monkeypatch.setattr(ipc, "DESCRIPTORS", str(tmp_path / "none"))
    (home := tmp_path / ("long" * 40)).mkdir()
    with socket.socket(socket.AF_UNIX) as node, socket.socket(socket.AF_UNIX) as program:
        with ipc.socket_path(home) as path:
            node.bind(path)
        node.listen()
        with ipc.socket_path(home) as path:
            program.connect(path)
    assert (home / ipc.SOCKET).is_socket()


def test_windows_gets_one_line():
    code = "import sys; sys.platform = 'win32'; sys.modules['fcntl'] = None; import shoal.cli.entry"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and "WSL2" in line
