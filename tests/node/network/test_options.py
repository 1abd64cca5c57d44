"""gRPC ignores options that it does not know, so a misspelt one has no effect and no error."""

from pathlib import Path

from grpc._cython import cygrpc

from shoal.node.network.channels import CHANNEL_OPTIONS, PROXIED, UNSHARED
from shoal.node.network.server import JOIN_OPTIONS, SERVER_OPTIONS


def test_grpc_knows_every_option() -> None:
    library = Path(cygrpc.__file__).read_bytes()
    for name, _ in (*SERVER_OPTIONS, *JOIN_OPTIONS, *CHANNEL_OPTIONS, *UNSHARED, *PROXIED):
        assert f"{name}\0".encode() in library, name
