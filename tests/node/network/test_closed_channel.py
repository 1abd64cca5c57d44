"""A peer may disconnect between two requests."""

import asyncio

import grpc
import pytest

from shoal.node.network import transfers
from shoal.node.network.checked_stubs import strict_stub


def test_a_request_on_a_closed_channel_is_a_failed_download():
    async def fetch():
        async with grpc.aio.insecure_channel("127.0.0.1:1") as channel:
            stub = strict_stub(channel)
        await transfers.fetch_chunk(stub, bytes(32), 1, bytes(32), size=4)

    with pytest.raises(transfers.FetchFailed, match="closed"):
        asyncio.run(fetch())
