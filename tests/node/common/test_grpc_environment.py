"""The installed gRPC accepts Shoal's settings silently, and other versions get no switches."""

import os
import subprocess
import sys

import pytest

from shoal.node.common import grpc_environment
from shoal.node.common.grpc_environment import OLDER_POLLING, configure_grpc


@pytest.mark.parametrize(
    ("version", "chosen", "expected"),
    [("1.85.1", None, OLDER_POLLING), ("1.85.1", "", ""), ("1.99.0", None, None)],
)
def test_only_known_versions_get_switches(monkeypatch, version, chosen, expected):
    environment = {} if chosen is None else {"GRPC_EXPERIMENTS": chosen}
    monkeypatch.setattr(os, "environ", environment)
    monkeypatch.setattr(grpc_environment, "version", lambda _: version)
    configure_grpc()
    assert environment.get("GRPC_EXPERIMENTS") == expected


def test_the_installed_version_knows_its_switches():
    configure_grpc()
    program = "import grpc; grpc.server(None).stop(0)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert not done.stderr
