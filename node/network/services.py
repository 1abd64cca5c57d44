"""What a layer above the node serves on the node's ports."""

from collections.abc import AsyncGenerator, Sequence
from typing import Any, Protocol

import grpc

from shoal.node.network.authorization import Gate
from shoal.node.network.message_screen import Screen
from shoal.node.network.server_backend import Backend
from shoal.node.network.status_service import InspectServicer


class Files(Protocol):
    """Files that `Mesh.Fetch` serves, with its pacing. Methods raise PeerError to refuse."""

    def read_file(self, caller: bytes, collection: str, name: str, /) -> AsyncGenerator[bytes]:
        """Yield a file in pieces, for a member."""

    def follower_refusal(self, invitation: bytes, release: str) -> str | None:
        """Return why an invitation does not let its bearer follow a release, or "".

        Returns None if it is not for any release. Without a name, its own release is meant.
        """

    def read_release(self, invitation: bytes, name: str) -> AsyncGenerator[bytes]:
        """Yield a file in pieces, for a follower that has not been refused."""


class Services:
    """Adds nothing to the servers. A subclass overrides what it needs."""

    # These check the requests to the added services before protobuf parses them.
    screens: Sequence[Screen[Any]] = ()
    files: Files | None = None

    def add_to(self, members: grpc.aio.Server, gate: Gate) -> None:
        """Add servicers to the members' port, where the gate has checked every caller."""

    def inspector(self, backend: Backend, token: str) -> InspectServicer:
        """Return the servicer of the inspection port."""
        return InspectServicer(backend.status, backend.status, backend.explain, token)
