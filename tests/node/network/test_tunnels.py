"""Tunnels: clients are disconnected when a tunnel closes."""

import asyncio
import gc
import warnings

import pytest

from shoal.node.common.counters import Meters
from shoal.node.network.nat_relay import NatRelay
from shoal.node.network.tunnels import Tunnels


def tunnels_of_a_node() -> Tunnels:
    return Tunnels(
        me=b"me",
        listen="127.0.0.1:1",
        nat_relay=NatRelay(Meters()),
        dialled=list,
        preferred=list,
        stub=lambda member: pytest.fail(f"{member!r} is called"),
        line=lambda member: pytest.fail(f"{member!r} is called"),
    )


# Of the event loop. At 0 the server has not yet taken it, and asyncio itself forgets it.
@pytest.mark.parametrize("turns", range(1, 12))
def test_closing_ends_a_connection_however_far_it_has_come(turns: int) -> None:
    async def story() -> None:
        tunnels = tunnels_of_a_node()
        path = (await tunnels.open(b"member")).removeprefix("unix:")
        reader, writer = await asyncio.open_unix_connection(path)
        for _ in range(turns):
            await asyncio.sleep(0)
        await tunnels.close()
        async with asyncio.timeout(5):
            assert await reader.read() == b""
        writer.close()

    asyncio.run(story())


@pytest.mark.parametrize("turns", range(4))
def test_a_tunnel_is_closed_even_if_opening_it_was_cancelled(turns: int) -> None:
    async def story() -> None:
        tunnels = tunnels_of_a_node()
        opening = asyncio.create_task(tunnels.open(b"member"))
        for _ in range(turns):
            await asyncio.sleep(0)
        opening.cancel()
        await asyncio.gather(opening, return_exceptions=True)
        await tunnels.close()

    with warnings.catch_warnings(record=True) as left_open:
        warnings.simplefilter("always", ResourceWarning)
        asyncio.run(story())
        gc.collect()
    assert not left_open
