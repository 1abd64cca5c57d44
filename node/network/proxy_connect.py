"""Open a TCP connection through an HTTP proxy, with CONNECT (RFC 9110, section 9.3.6).

TLS probes use this. gRPC sends the same request for its channels itself (channels.py).
python-socks is no substitute: it reads the reply once, so headers that arrive late end up in TLS.
"""

import asyncio
import os
import re
import socket

from shoal.node.common.addresses import split_address
from shoal.node.common.proxy import Proxy, connect_target


class ProxyError(Exception):
    """The proxy did not connect. `status` is its HTTP status, or 0 if it sent none.

    `is_target_down` says that the proxy works, but could not reach the target.
    """

    def __init__(self, message: str, status: int = 0, *, is_target_down: bool = False) -> None:
        super().__init__(message)
        self.status, self.is_target_down = status, is_target_down


async def connect_through(proxy: Proxy, address: str, deadline: float) -> asyncio.StreamWriter:
    """Connect to host:port, which the proxy resolves, by a time of the event loop's clock.

    Raises ProxyError.
    """
    try:
        async with asyncio.timeout_at(deadline):
            reader, writer = await asyncio.open_connection(*split_address(proxy.address))
    except (OSError, ValueError) as error:
        raise ProxyError(proxy.unreachable(_reason(error))) from None
    try:
        await _request(proxy, connect_target(address), reader, writer, deadline)
    except BaseException:
        writer.transport.abort()
        raise
    return writer


async def _request(
    proxy: Proxy,
    target: str,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    deadline: float,
) -> None:
    lines = filter(None, (f"CONNECT {target} HTTP/1.1", f"Host: {target}", proxy.header))
    writer.write("\r\n".join((*lines, "", "")).encode())
    try:
        async with asyncio.timeout_at(deadline):
            head = await reader.readuntil(b"\r\n\r\n")
    except TimeoutError:
        raise ProxyError(
            f"the proxy at {proxy.address} did not connect to {target} in time; check the address "
            "and that the node is running",
            is_target_down=True,
        ) from None
    except OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError:
        head = b""
    if not (found := re.match(rb"HTTP/1\.[01] (\d{3})", head)):
        raise ProxyError(proxy.unreachable("the server there does not answer in HTTP"))
    if not 200 <= (status := int(found[1])) < 300:
        raise ProxyError(proxy.refusal(status, target), status, is_target_down=status >= 500)


def _reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "the connection timed out"
    if isinstance(error, OSError) and not isinstance(error, socket.gaierror):
        return os.strerror(error.errno) if error.errno else str(error)
    return "its name cannot be resolved"
