"""Run docker-compose.yml: four containers commit, one is killed and returns, and a fifth joins.

The compose file and the Dockerfile are used as committed. A generated override file only adapts
them to this machine: the base image, the package index and free ports. container_engine.py finds or
sets up the engine and the base image; if it cannot, the test prints a prominent line and counts as
skipped. Needs only the standard library.
"""

import json
import os
import signal
import socket
import ssl
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import FrameType
from typing import Any

from container_engine import (
    Failed,
    Skipped,
    build_arguments,
    find_base,
    find_compose,
    find_engine,
    report,
    run,
)

NODES = ("node0", "node1", "node2", "node3")
# Joins by address from a separate container that compose does not manage.
FIFTH = "fifth"
QUORUM = 3
# The libraries for LoRA, privacy, file formats and llama.cpp: EXTRAS in the Dockerfile.
LIBRARIES = (
    "PIL, av, datasets, dp_accounting, gguf, mammoth, peft, pyarrow, pypdfium2, python_calamine, "
    "xllamacpp"
)
IMAGE = "shoal-compose-test/node"
PROJECT = "shoal-compose-test"

# What one node reports: height -> (anchor root in hex, number of signatures).
Checkpoints = dict[int, tuple[str, int]]


def wait_until(what: str, ready: Callable[[], bool], *, timeout_s: float) -> None:
    """Poll every two seconds; raises Failed on timeout."""
    begun = time.monotonic()
    while not ready():
        if time.monotonic() - begun > timeout_s:
            raise Failed(f"{what}: not within {timeout_s:.0f} s")
        time.sleep(2)
    report(f"{what}: after {time.monotonic() - begun:.1f} s")


def override(arguments: Mapping[str, str]) -> str:
    """Return the compose file that adapts the committed one to this test; JSON is YAML."""
    services: dict[str, object] = {name: {"image": IMAGE} for name in NODES}
    services["genesis"] = {"image": IMAGE, "build": {"args": dict(arguments)}}
    return json.dumps({"services": services}, indent=1)


def free_ports(count: int) -> list[int]:
    """Return loopback ports that are currently free."""
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.socket()) for _ in range(count)]
        for listener in listeners:
            listener.bind(("127.0.0.1", 0))
        return [int(listener.getsockname()[1]) for listener in listeners]


class Mesh:
    """Controls and queries the containers of docker-compose.yml."""

    def __init__(self, compose: Sequence[str], override_file: Path) -> None:
        files = ("--file", "docker-compose.yml", "--file", str(override_file))
        self._compose = (*compose, "--project-name", PROJECT, *files)
        self.ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        self.containers: dict[str, str] = {}
        for name, port in self.ports.items():
            os.environ[f"{name.upper()}_PORT"] = str(port)

    def compose(self, *arguments: str, timeout_s: float = 120, show: bool = False) -> str:
        """Run one compose command."""
        return run(*self._compose, *arguments, timeout_s=timeout_s, show=show)

    def start(self) -> None:
        """Start every service, and remember the nodes' containers."""
        self.compose("up", "--detach", timeout_s=300)
        self.containers = {name: self.compose("ps", "--quiet", name).strip() for name in NODES}

    def join_fifth(self) -> None:
        """Start a new node with what a user would give it: an invitation and an address."""
        line = self.inside(NODES[0], "shoal", "invite", "/data").splitlines()[0]
        place = ("--network", f"{PROJECT}_default", "--network-alias", FIFTH)
        words = ("join", f"{NODES[0]}:7500", "--token", line, "--dir", "/data")
        words += ("--listen", "0.0.0.0:7400", "--advertise", f"{FIFTH}:7400")
        started = run("docker", "run", "--detach", "--init", *place, IMAGE, *words)
        self.containers[FIFTH] = started.strip()

    def remove_fifth(self) -> None:
        """Remove its container, if there is one."""
        if container := self.containers.pop(FIFTH, ""):
            run("docker", "rm", "--force", "--volumes", container)

    def seen_from_fifth(self, name: str) -> dict[str, Any]:
        """Query a node's members' port from the fifth container, using that member's key."""
        node_id = json.loads(self.inside(name, "shoal", "status", "--json"))["node_id"]
        target = f"{node_id}@{name}:7400"
        reply = self.inside(FIFTH, "shoal", "status", target, "--as", "/data", "--json")
        seen: dict[str, Any] = json.loads(reply)
        return seen

    def inside(self, name: str, *command: str) -> str:
        """Run a command in a node's container."""
        return run("docker", "exec", self.containers[name], *command)

    def state(self, name: str, field: str) -> str:
        """Return one field of a container's state, such as Health.Status."""
        container = self.containers[name]
        return run("docker", "inspect", f"--format={{{{.State.{field}}}}}", container).strip()

    def healthy(self, names: Sequence[str] = NODES) -> bool:
        """Whether the health checks of the containers pass; raises Failed for one that ended."""
        for name in names:
            if self.state(name, "Running") != "true":
                raise Failed(f"{name} ended with exit code {self.state(name, 'ExitCode')}")
        return all(self.state(name, "Health.Status") == "healthy" for name in names)

    def checkpoints(self, name: str) -> Checkpoints:
        """Return the checkpoints whose anchor a node has rebuilt; empty if it does not respond."""
        try:
            reply = json.loads(self.inside(name, "shoal", "status", "--json"))
        except Failed, ValueError:
            return {}
        return {
            int(entry["height"]): (str(entry["root"]), int(entry["signatures"]))
            for entry in reply["checkpoints"]
            if entry["materialised"]
        }

    def common(self, names: Sequence[str], *, above: int = 0) -> int:
        """Return the newest height above `above` that all nodes certified identically, or 0.

        Raises Failed if two nodes have different roots, or a certificate has too few signatures.
        """
        held = [self.checkpoints(name) for name in names]
        for height in sorted(set.intersection(*(set(one) for one in held)), reverse=True):
            if len({one[height][0] for one in held}) > 1:
                raise Failed(f"anchor roots differ at height {height}: {held}")
            if any(one[height][1] < QUORUM for one in held):
                raise Failed(f"fewer than {QUORUM} signatures at height {height}: {held}")
            return height if height > above else 0
        return 0


def serves_http2(port: int) -> bool:
    """Return whether an HTTP/2 server with TLS 1.3 responds on a published port.

    The server would then close the connection, because this client presents no certificate.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection(("127.0.0.1", port), timeout=10) as connection,
        context.wrap_socket(connection) as secured,
    ):
        return (secured.version(), secured.selected_alpn_protocol()) == ("TLSv1.3", "h2")


def exercise(mesh: Mesh) -> None:
    """Start the mesh and check that it commits, also while one node is killed and catches up."""
    mesh.start()
    wait_until("four health checks pass", mesh.healthy, timeout_s=600)
    for name, port in mesh.ports.items():
        if not serves_http2(port):
            raise Failed(f"no gRPC server answers behind the published port of {name}")
    if mesh.inside("node0", "id", "-u").strip() == "0":
        raise Failed("the nodes run as root")
    mesh.inside("node0", "python", "-c", f"import {LIBRARIES}")
    alike = "four nodes certify two identical checkpoints"
    wait_until(alike, lambda: mesh.common(NODES, above=1) > 0, timeout_s=600)

    killed, others = NODES[3], NODES[:3]
    before = mesh.common(others)
    run("docker", "kill", "--signal", "SIGKILL", mesh.containers[killed])
    report(f"killed {killed} at height {before}")
    # One checkpoint may have been in progress; the second is certainly made by the three alone.
    onwards = "the other three commit two more"
    wait_until(onwards, lambda: mesh.common(others, above=before + 1) > 0, timeout_s=600)
    if mesh.state(killed, "Running") == "true":
        raise Failed(f"{killed} is still running although it was killed")

    after = mesh.common(others)
    run("docker", "start", mesh.containers[killed])
    again = f"{killed} has restarted and caught up"
    wait_until(again, lambda: mesh.common(NODES, above=after - 1) > 0, timeout_s=600)
    wait_until("four health checks pass again", mesh.healthy, timeout_s=600)

    mesh.join_fifth()
    five = (*NODES, FIFTH)
    joined = "a fifth node has joined by address and has the certified checkpoint"
    wait_until(joined, lambda: mesh.common(five, above=after) > 0, timeout_s=600)
    seen = mesh.seen_from_fifth(NODES[0])
    if seen["node"] != NODES[0] or seen["consensus"]["members"] != len(five):
        raise Failed(f"{NODES[0]} reports a wrong status over gRPC: {seen}")
    report(f"{NODES[0]} answers the fifth over gRPC: {len(five)} members")
    mesh.remove_fifth()

    mesh.compose("stop", timeout_s=200)
    codes = {name: mesh.state(name, "ExitCode") for name in NODES}
    if set(codes.values()) != {"0"}:
        raise Failed(f"some nodes did not exit cleanly when stopped: {codes}")
    report("all four nodes exited cleanly when stopped")
    mesh.start()
    kept = "after a restart, the mesh still has its checkpoints"
    wait_until(kept, lambda: mesh.common(NODES, above=after - 1) > 0, timeout_s=600)


def test(stack: ExitStack) -> None:
    """Set up what is missing, then run the mesh; raises Skipped or Failed."""
    find_engine(stack)
    compose = find_compose()
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shoal-compose-")))
    override_file = folder / "override.json"
    override_file.write_text(override(build_arguments(find_base())))
    mesh = Mesh(compose, override_file)
    mesh.compose("build", "genesis", timeout_s=1800, show=True)
    size = int(run("docker", "image", "inspect", "--format={{.Size}}", IMAGE))
    report(f"built the image: {size / 1e6:.0f} MB")
    stack.callback(mesh.compose, "down", "--volumes", "--timeout", "20", timeout_s=200)
    # Removed before the network that it is attached to.
    stack.callback(mesh.remove_fifth)
    try:
        exercise(mesh)
    except Failed:
        mesh.compose("logs", "--tail", "40", show=True)
        raise


def stop_on_signal(number: int, _frame: FrameType | None) -> None:
    """Exit through the normal cleanup path, so that nothing is left running."""
    sys.exit(128 + number)


def main() -> int:
    """Return 0 for passed and skipped, 1 for failed."""
    signal.signal(signal.SIGTERM, stop_on_signal)
    try:
        with ExitStack() as stack:
            test(stack)
    except Skipped as reason:
        print(f"*** SKIPPED: compose-test did not run: {reason} ***", flush=True)
        return 0
    except Failed as reason:
        print(f"FAILED: {reason}", file=sys.stderr, flush=True)
        return 1
    report("PASS: four containers committed, one was killed and caught up, and a fifth joined")
    return 0


if __name__ == "__main__":
    sys.exit(main())
