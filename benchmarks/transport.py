"""The cost of TLS for a node: python -m benchmarks.transport. JSON lines, medians in milliseconds.

- handshake: from no connection to the first reply, for a server with a given number of members;
  also the first handshake after the member list changes, and building all trust anchors once.
- call: a unary call on an open connection, with TLS and authorisation and without.
- stream: one round trip on an open stream, with TLS and without.
- bulk: a transfer of 1 MiB chunks to one reader, with authorisation.
"""

import asyncio
import json
import statistics
import time
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from shoal.node.common.counters import Meters
from shoal.node.identity.admitted_peers import AdmittedPeers
from shoal.node.identity.certificates import issue_leaf, trust_anchor
from shoal.node.identity.identity import Identity
from shoal.node.network.authorization import Gate
from shoal.node.network.channels import open_channel

REPEATS = 30
MESSAGES = 1000
MIB = 1 << 20
TRANSFER_MIB = 256
SERVER, CLIENT = Identity.generate(), Identity.generate()


async def _echo(requests: Any, context: Any) -> None:
    while (message := await context.read()) is not grpc.aio.EOF:
        await context.write(message)


async def _answer(request: bytes, context: Any) -> bytes:
    return request


async def _transfer(request: bytes, context: Any) -> Any:
    chunk = bytes(MIB)
    for _ in range(TRANSFER_MIB):
        yield chunk


def _methods(server: grpc.aio.Server) -> None:
    handlers: dict[str, Any] = {
        "Echo": grpc.stream_stream_rpc_method_handler(_echo),
        "Answer": grpc.unary_unary_rpc_method_handler(_answer),
        "Transfer": grpc.unary_stream_rpc_method_handler(_transfer),
    }
    generic = grpc.method_handlers_generic_handler("bench", handlers)
    server.add_generic_rpc_handlers((generic,))


async def _median_ms(work: Callable[[], Awaitable[Any]], repeats: int = REPEATS) -> float:
    took = []
    for _ in range(repeats):
        began = time.perf_counter()
        await work()
        took.append(1e3 * (time.perf_counter() - began))
    return round(statistics.median(took), 3)


async def _measure_open(channel: Any) -> dict[str, float]:
    call = channel.unary_unary("/bench/Answer")
    await call(b"x")
    stream = channel.stream_stream("/bench/Echo")()

    async def round_trip() -> None:
        await stream.write(b"x" * 300)
        await stream.read()

    result = {
        "call_ms": await _median_ms(lambda: call(b"x"), MESSAGES),
        "stream_ms": await _median_ms(round_trip, MESSAGES),
    }
    await stream.done_writing()
    began = time.perf_counter()
    async for _ in channel.unary_stream("/bench/Transfer")(b""):
        pass
    result["bulk_mib_per_s"] = round(TRANSFER_MIB / (time.perf_counter() - began), 1)
    return result


async def with_tls(members: int) -> dict[str, Any]:
    """Measure a server with TLS, authorisation and this many members, including the caller."""
    strangers = {Identity.generate().node_id for _ in range(members - 1)}
    admitted = AdmittedPeers(SERVER, lambda: strangers | {CLIENT.node_id})
    began = time.perf_counter()
    admitted.refresh()
    built_ms = 1e3 * (time.perf_counter() - began)
    server = grpc.aio.server(interceptors=(Gate(admitted, Meters()),))
    _methods(server)
    port = server.add_secure_port("127.0.0.1:0", admitted.mutual_credentials())
    await server.start()
    address, leaf = f"127.0.0.1:{port}", issue_leaf(CLIENT, time.time())

    async def connect() -> None:
        channel: Any
        async with open_channel(address, SERVER.node_id, leaf) as channel:
            await channel.unary_unary("/bench/Answer")(b"x")

    result: dict[str, Any] = {"members": members, "anchors_built_ms": round(built_ms, 1)}
    result["handshake_ms"] = await _median_ms(connect)
    strangers.pop()
    admitted.refresh()
    result["handshake_after_change_ms"] = await _median_ms(connect, 1)
    async with open_channel(address, SERVER.node_id, leaf) as channel:
        result |= await _measure_open(channel)
    await server.stop(None)
    return result


async def in_the_clear() -> dict[str, Any]:
    """Measure the same without TLS or authorisation."""
    server = grpc.aio.server()
    _methods(server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        result = await _measure_open(channel)
    await server.stop(None)
    return result


async def main() -> None:
    """Measure and print."""
    trust_anchor.cache_clear()
    for members in (4, 1000):
        print(json.dumps({"benchmark": "transport", "tls": True, **await with_tls(members)}))
    print(json.dumps({"benchmark": "transport", "tls": False, **await in_the_clear()}))


if __name__ == "__main__":
    asyncio.run(main())
