"""The line that benchmarks/offline.py cuts: it carries everything, or nothing."""

import asyncio

import pytest

from benchmarks.offline import Line


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(100):
        writer.write(data)
    writer.close()
    await writer.wait_closed()


async def _asked(address: str, *, seconds: float) -> bytes:
    """What comes back on a new connection."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    try:
        writer.write(b"fish")
        async with asyncio.timeout(seconds):
            return await reader.read(100)
    finally:
        writer.close()
        await writer.wait_closed()


def test_a_cut_line_neither_answers_nor_refuses_and_works_again_later() -> None:
    async def story() -> None:
        line = Line()
        server = await asyncio.start_server(_echo, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        async with server, line.to(f"127.0.0.1:{port}") as begins:
            assert await _asked(begins, seconds=10) == b"fish"
            assert line.received_bytes == 4
            line.is_cut = True
            with pytest.raises(TimeoutError):
                await _asked(begins, seconds=0.2)
            line.is_cut = False
            assert await _asked(begins, seconds=10) == b"fish"
            assert line.received_bytes == 8

    asyncio.run(story())
