"""A holder and a download, joined by a route of a given speed in simulated time."""

import asyncio
from unittest.mock import Mock

import grpc
import pytest

from shoal.node.common.counters import Meters
from shoal.node.common.downloads import Downloads
from shoal.node.network import transfers
from shoal.node.network.pace import PIECE_BYTES_MIN, Pace
from shoal.node.network.server import MeshServicer
from shoal.node.network.server_backend import Backend
from shoal.node.network.transfer_messages import DATA_BYTES_MAX
from tests.simulation.members.virtual_time import Time, VirtualLoop
from tests.support.fakes import mock

MESH, REFERENCE = bytes(32), (bytes(32), 1, bytes(32))
BLOB = b"".join(number.to_bytes(4) for number in range(750_000))


class Route:
    """A stub. Its connection breaks before the pieces with the numbers in `breaks`."""

    def __init__(self, bytes_per_s, breaks=()):
        async def delta_blob(*reference):
            return BLOB

        backend = mock(Backend, mesh_id=MESH, delta_blob=delta_blob)
        self._holder = MeshServicer(backend, Mock(), Meters(), Mock())
        self.bytes_per_s, self._breaks, self.sizes = bytes_per_s, [*breaks], []

    def Fetch(self, request, **how):
        return Mock(__aiter__=lambda _: self._deliver(request))

    async def _deliver(self, request):
        async for chunk in self._holder.Fetch(request, Mock(peer=lambda: "ipv4:127.0.0.1:1")):
            if len(self.sizes) in self._breaks:
                self._breaks.remove(len(self.sizes))
                raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, None, None)
            await asyncio.sleep(len(chunk.data) / self.bytes_per_s)
            self.sizes.append(len(chunk.data))
            yield chunk


def fetch(route, pace=None):
    time = Time()
    download = transfers.fetch_delta(route, MESH, REFERENCE, limit_bytes=len(BLOB), pace=pace)
    task = VirtualLoop(time).create_task(download)
    time.run_until(task.done)
    return task.result()


@pytest.mark.parametrize("bytes_per_s", [5e3, 4e4, 1e6])
def test_a_transfer_that_advances_arrives_once_and_shows_it_every_few_seconds(bytes_per_s):
    route = Route(bytes_per_s)
    assert fetch(route) == BLOB and sum(route.sizes) == len(BLOB)
    assert max(route.sizes) / bytes_per_s < 7


def test_a_fast_route_gets_the_largest_pieces_and_may_then_become_slow():
    pace = Pace()
    fetch(Route(1e8), pace)
    fetch(fast := Route(1e8), pace)
    assert fast.sizes[:-1] == [DATA_BYTES_MAX] * (len(BLOB) // DATA_BYTES_MAX)
    assert fetch(slow := Route(2e4), pace) == BLOB
    assert max(slow.sizes[1:]) == pace.piece_bytes == PIECE_BYTES_MIN


def test_a_transfer_continues_where_its_connection_broke():
    route = Route(4e4, breaks=(3, 10))
    assert fetch(route) == BLOB and sum(route.sizes) == len(BLOB)


@pytest.mark.parametrize(
    ("route", "why"), [(Route(100), "no data arrived"), (Route(4e4, (3, 3)), "UNAVAILABLE")]
)
def test_a_holder_that_stalls_or_is_gone_fails_the_transfer(route, why):
    with pytest.raises(transfers.FetchFailed, match=why):
        fetch(route)


def test_only_slow_downloads_are_reported_and_overlapping_ones_count_together():
    clock, slow = Mock(return_value=0.0), Mock()
    downloads = Downloads(clock)
    downloads.on_slow = slow
    with downloads.one(300) as second:
        with downloads.one() as first:
            first(50, 50)
            assert (downloads.share, slow.call_count) == (0, 0)
            clock.return_value = 3.0
            first(100, 0)
        second(100, 200)
        assert (downloads.share, slow.call_count) == (0.5, 1)
    assert (downloads.share, downloads.received_bytes) == (0, 200)
