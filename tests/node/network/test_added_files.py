"""Added files share `Mesh.Fetch` with deltas and chunks, but not their limit on open calls."""

import asyncio
from unittest.mock import Mock

from shoal.node.common.counters import Meters
from shoal.node.network.address_limits import LIMITS
from shoal.node.network.server import MeshServicer
from shoal.node.network.server_backend import Backend
from shoal.node.network.services import Files
from shoal.node.network.transfer_messages import WantEpochs, WantFile, make_fetch
from tests.support.fakes import fake, mock


def test_open_streams_of_summands_leave_room_for_other_downloads():
    async def read_file(caller, collection, name):
        yield b"summand"

    async def story():
        backend = mock(Backend, mesh_id=bytes(32), epochs=lambda: b"epochs")
        files, context = fake(Files, read_file=read_file), Mock(peer=lambda: "ipv4:127.0.0.1:1")
        servicer = MeshServicer(backend, Mock(), Meters(), Mock(), files)
        wants = [*[WantFile("00", "sums/0-0")] * LIMITS["fetch"].open_max, WantEpochs()]
        calls = [servicer.Fetch(make_fetch(bytes(32), want), context) for want in wants]
        return [(await anext(call)).data for call in calls]

    assert asyncio.run(story())[-2:] == [b"summand", b"epochs"]
