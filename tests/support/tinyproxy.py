"""A real HTTP proxy on loopback: tinyproxy, from Debian's package tinyproxy-bin."""

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from shoal.node.common.addresses import split_address
from tests.support.mesh import any_address

USER, PASSWORD = "clinic", "open-sesame"
# The source address of the proxy's own connections, by which servers can recognize them.
SOURCE = "127.0.0.2"


class Tinyproxy(NamedTuple):
    """A running proxy, which requires USER and PASSWORD."""

    address: str
    log: Path

    @property
    def url(self) -> str:
        """Its URL, with the credentials."""
        return f"http://{USER}:{PASSWORD}@{self.address}"


@contextmanager
def tinyproxy(directory: Path, ports: Sequence[int] = ()) -> Iterator[Tinyproxy]:
    """Run a proxy that allows CONNECT to `ports`, or to all. Skips the test if there is none."""
    if shutil.which("tinyproxy") is None:
        assert "SHOAL_TESTS_REQUIRE_PROXY" not in os.environ, "tinyproxy is not installed"
        pytest.skip("needs tinyproxy (apt-get install tinyproxy-bin)")
    proxy = Tinyproxy(any_address(), directory / "tinyproxy.log")
    host, port = split_address(proxy.address)
    lines = [f"Listen {host}", f"Port {port}", f"Bind {SOURCE}", f"BasicAuth {USER} {PASSWORD}"]
    lines += [f'LogFile "{proxy.log}"', "LogLevel Connect", "Timeout 600"]
    lines += [f"ConnectPort {each}" for each in ports]
    configuration = directory / "tinyproxy.conf"
    configuration.write_text("\n".join(lines) + "\n")
    with subprocess.Popen(["tinyproxy", "-d", "-c", str(configuration)]) as process:
        try:
            while not _accepts(host, port):
                assert process.poll() is None, "tinyproxy did not start"
                time.sleep(0.02)
            yield proxy
        finally:
            process.kill()


def _accepts(host: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((host, port)):
        return True
    return False
