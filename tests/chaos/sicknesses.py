"""What the tools say of a sick node or mesh: python -m tests.chaos.sicknesses

Four real nodes fall ill in a dozen ways, one after the other. Prints the table of docs/doctor.md:
the first line of `shoal status`, what `shoal doctor` finds, and the first line of the page, each as
it is then. Needs root: disks and firewall are those of namespaces of its own.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from shoal.node.settings.node_settings import load_settings
from tests.support.mesh import any_address, create_small_mesh
from tests.support.processes import Process, command, run_node, status, wait_until

# Until the tools have noticed.
SEEN_S = 12.0
INSIDE = "SHOAL_SICKNESSES_INSIDE"
Sickness = Callable[["Mesh"], "Iterator[Path]"]


class Mesh:
    """Four nodes, and the page of the first one."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.directories = create_small_mesh(place, local_steps=40)
        self.running: list[Process] = []
        self.page = any_address()

    def start(self, index: int) -> None:
        self.running.append(start_node(self.directories[index]))

    def address(self, index: int) -> str:
        return load_settings(self.directories[index]).node.inspect_listen

    def commits(self, index: int = 0) -> bool:
        reply = status(self.address(index))
        return reply is not None and 0 <= reply.consensus.commit_seconds < 20

    def until_well(self) -> None:
        wait_until(lambda: all(map(self.commits, range(4))), [], seconds=120)


def start_node(directory: Path, *settings: str) -> Process:
    """Start a node that leaves the processor to others."""
    return run_node(directory, "train.nice=19", *settings)


def said(*words: str | Path) -> str:
    """What a command prints, errors included."""
    done = subprocess.run(command(*words), capture_output=True, text=True, timeout=60, check=False)
    return done.stdout + done.stderr


def status_line(directory: Path) -> str:
    """The sentence on the state of the mesh, or why there is none."""
    lines = said("status", directory).splitlines()
    return lines[1] if len(lines) > 2 else lines[0].removeprefix("error: ")


def doctor_lines(directory: Path) -> list[str]:
    """Problems, else warnings; without the advice that follows."""
    found = json.loads(said("doctor", directory, "--json"))["findings"]
    for verdict in ("problem", "warning"):
        lines = [
            f"`{each['check']}`: {each['what']}"
            for each in found
            # Nodes of a test have no copy of their key, and lie in a temporary directory.
            if each["verdict"] == verdict and each["check"] not in ("key-backup", "file-system")
        ]
        if lines:
            return lines
    return ["nothing"]


def page_line(address: str, log: Path) -> str:
    """The first line of the page, or why there is none."""
    try:
        token = log.read_text().partition("?")[2].partition(" ")[0]
        with urllib.request.urlopen(f"http://{address}/events?{token}", timeout=10) as events:
            mesh = json.loads(events.readline().removeprefix(b"data: "))["mesh"]
    except OSError:
        return log.read_text().strip().removeprefix("error: ") or "none"
    if "trouble" in mesh:
        return str(mesh["trouble"])
    state = mesh["state"]
    return f"{'live' if state['committing'] else 'no new checkpoints'}: {state['sentence']}"


def one_validator_dead(mesh: Mesh) -> Iterator[Path]:
    """one of four validators is off"""
    mesh.running[3].stop()
    time.sleep(SEEN_S)
    yield mesh.directories[0]
    mesh.running[3] = start_node(mesh.directories[3])


def quorum_dead(mesh: Mesh) -> Iterator[Path]:
    """two of four validators are off"""
    for index in (2, 3):
        mesh.running[index].stop()
    time.sleep(SEEN_S)
    yield mesh.directories[0]
    for index in (2, 3):
        mesh.running[index] = start_node(mesh.directories[index])


def node_off(mesh: Mesh) -> Iterator[Path]:
    """the node itself is off"""
    mesh.running[0].stop()
    yield mesh.directories[0]
    mesh.running[0] = start_node(mesh.directories[0])


def frozen(mesh: Mesh) -> Iterator[Path]:
    """the node hangs (stopped by a signal, or swapped out)"""
    os.kill(mesh.running[0].pid, signal.SIGSTOP)
    time.sleep(1)
    yield mesh.directories[0]
    os.kill(mesh.running[0].pid, signal.SIGCONT)


def full_disk(mesh: Mesh) -> Iterator[Path]:
    """the disk is full"""
    mesh.running[3].stop()
    directory = mesh.directories[3]
    kept = directory.with_name("kept")
    directory.rename(kept)
    directory.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=48m", "small", directory], check=True)
    try:
        shutil.copytree(kept, directory, dirs_exist_ok=True)
        with suppress(OSError), (directory / "ballast").open("wb", buffering=0) as file:
            while file.write(bytes(1 << 12)):
                pass
        node = start_node(directory)
        time.sleep(SEEN_S)
        yield directory
        node.stop()
    finally:
        subprocess.run(["umount", "-l", directory], check=True)
    directory.rmdir()
    kept.rename(directory)
    mesh.running[3] = start_node(directory)


def votes_lost(mesh: Mesh) -> Iterator[Path]:
    """`safety.db` was deleted"""
    mesh.running[3].stop()
    directory = mesh.directories[3]
    hidden = [
        (path, path.with_name(f"hidden-{path.name}")) for path in directory.glob("safety.db*")
    ]
    for path, there in hidden:
        path.rename(there)
    node = start_node(directory)
    time.sleep(SEEN_S)
    yield directory
    node.stop()
    for path, there in hidden:
        there.rename(path)
    mesh.running[3] = start_node(directory)


def key_open(mesh: Mesh) -> Iterator[Path]:
    """others may read the key"""
    mesh.running[3].stop()
    key = mesh.directories[3] / "identity.key"
    key.chmod(0o644)
    yield mesh.directories[3]
    key.chmod(0o600)
    mesh.running[3] = start_node(mesh.directories[3])


def port_taken(mesh: Mesh) -> Iterator[Path]:
    """another program has the node's port"""
    import socket

    mesh.running[3].stop()
    host, _, port = load_settings(mesh.directories[3]).node.listen.rpartition(":")
    with socket.create_server((host, int(port))):
        yield mesh.directories[3]
    mesh.running[3] = start_node(mesh.directories[3])


def copied(mesh: Mesh) -> Iterator[Path]:
    """a copy of the node's directory was started"""
    copy = mesh.place / "copy"
    shutil.copytree(mesh.directories[3], copy)
    node = start_node(copy, f"node.listen={any_address()}")
    wait_until(lambda: not node.alive, [], seconds=60)
    yield copy
    shutil.rmtree(copy)


def data_gone(mesh: Mesh) -> Iterator[Path]:
    """the training data is gone"""
    mesh.running[3].stop()
    nothing = mesh.place / "nothing"
    os.environ["SHOAL_TRAIN__DATA"] = str(nothing)
    node = start_node(mesh.directories[3])
    time.sleep(SEEN_S)
    yield mesh.directories[3]
    del os.environ["SHOAL_TRAIN__DATA"]
    node.stop()
    mesh.running[3] = start_node(mesh.directories[3])


def closed_port(mesh: Mesh) -> Iterator[Path]:
    """a firewall lets nobody reach the node's port"""
    port = load_settings(mesh.directories[3]).node.listen.rpartition(":")[2]
    rule = ["INPUT", "-p", "tcp", "--dport", port, "--syn", "-j", "DROP"]
    subprocess.run(["iptables", "-A", *rule], check=True)
    mesh.running[3].stop()
    mesh.running[3] = start_node(mesh.directories[3])
    time.sleep(2 * SEEN_S)
    yield mesh.directories[3]
    subprocess.run(["iptables", "-D", *rule], check=True)


def wrong_clock(mesh: Mesh) -> Iterator[Path]:
    """the node's clock is two days ahead"""
    mesh.running[3].stop()
    faked = {"LD_PRELOAD": _faketime(), "FAKETIME": "+2d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    os.environ.update(faked)
    try:
        node = start_node(mesh.directories[3])
        time.sleep(2 * SEEN_S)
        yield mesh.directories[3]
    finally:
        for name in faked:
            del os.environ[name]
    node.stop()
    mesh.running[3] = start_node(mesh.directories[3])


def _faketime() -> str:
    return str(next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1")))


SICKNESSES: tuple[Sickness, ...] = (
    one_validator_dead,
    quorum_dead,
    node_off,
    frozen,
    full_disk,
    votes_lost,
    key_open,
    port_taken,
    copied,
    data_gone,
    closed_port,
    wrong_clock,
)


@contextmanager
def page(mesh: Mesh, directory: Path) -> Iterator[str]:
    """The page of a node."""
    address = any_address()
    words = command("dashboard", directory, "--listen", address)
    with (mesh.place / "page.log").open("wb") as log:
        server = subprocess.Popen(words, stdout=log, stderr=log)
    try:
        while server.poll() is None and "?token=" not in (mesh.place / "page.log").read_text():
            time.sleep(0.2)
        time.sleep(4)
        yield address
    finally:
        server.terminate()
        server.wait()


def main() -> None:
    """See the top of this file."""
    if INSIDE not in os.environ:
        alone = 'ip link set lo up && exec "$@"'
        words = ["unshare", "--net", "--mount", "sh", "-c", alone, "sh", sys.executable]
        again = [*words, "-m", "tests.chaos.sicknesses", *sys.argv[1:]]
        sys.exit(subprocess.run(again, env={**os.environ, INSIDE: "1"}, check=False).returncode)
    wanted = sys.argv[1:]
    print("| sickness | `shoal status` | `shoal doctor` | the page |\n|---|---|---|---|")
    with TemporaryDirectory(prefix="shoal-sick-") as place:
        mesh = Mesh(Path(place) / "mesh")
        try:
            for index in range(4):
                mesh.start(index)
            for sickness in SICKNESSES:
                if wanted and sickness.__name__ not in wanted:
                    continue
                mesh.until_well()
                for directory in sickness(mesh):
                    with page(mesh, directory) as address:
                        cells = [
                            str(sickness.__doc__),
                            status_line(directory),
                            "<br>".join(doctor_lines(directory)),
                            page_line(address, mesh.place / "page.log"),
                        ]
                    row = " | ".join(cells).replace(place, "").replace("\n", " ")
                    print(f"| {row} |", flush=True)
        finally:
            for node in mesh.running:
                if node.alive:
                    os.kill(node.pid, signal.SIGCONT)
                    node.stop()


if __name__ == "__main__":
    main()
