"""Find out which node answers at an address, with a TLS handshake and nothing else.

The handshake proves that the server holds the key of its leaf, and the leaf is signed by its
identity. No client certificate is sent, and the validity dates are not enforced, so a probe also
works when two clocks disagree.
"""

import asyncio
import socket
import ssl
from enum import StrEnum

from shoal.node.common.addresses import split_address
from shoal.node.common.errors import UNREACHABLE, BusyError, PeerError, UnreachableError, UserError
from shoal.node.common.proxy import Proxy
from shoal.node.identity.certificates import Presented, read_leaf
from shoal.node.network.proxy_connect import ProxyError, connect_through

INSPECTION_FIX = "if the proxy inspects TLS, ask its administrator to exempt the members' addresses"


class Sight(StrEnum):
    """The result of a probe. The values are part of the protocol (proto/look.proto)."""

    ANSWERS = "answers"
    REFUSED = "refused"
    SILENT = "silent"
    UNREACHABLE = "unreachable"
    UNKNOWN_NAME = "unknown-name"
    NO_TLS = "no-tls"
    SOMEBODY_ELSE = "somebody-else"
    OUT_OF_DATE = "out-of-date"
    # Not probed: no such member in the ledger, or too many requests.
    NOT_LISTED = "not-listed"
    NOT_NOW = "not-now"


class NothingSeen(Exception):
    """No node answered; `sight` has the reason, and `proxy_error` that of a proxy, if any."""

    def __init__(self, sight: Sight, proxy_error: ProxyError | None = None) -> None:
        super().__init__(sight)
        self.sight, self.proxy_error = sight, proxy_error


def unpinned_context() -> ssl.SSLContext:
    """Return a TLS context that accepts any server certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["h2"])
    return context


def read_presented(der: bytes | None) -> Presented:
    """Parse the leaf from a handshake, as ssl returns it; raises PeerError("bad-certificate")."""
    return read_leaf(ssl.DER_cert_to_PEM_cert(der or b"").encode())


async def _handshake(address: str, timeout_s: float, proxy: Proxy | None) -> asyncio.StreamWriter:
    context, (host, port) = unpinned_context(), split_address(address)
    deadline = asyncio.get_running_loop().time() + timeout_s
    writer = None if proxy is None else await connect_through(proxy, address, deadline)
    async with asyncio.timeout_at(deadline):
        if writer is None:
            _, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname="")
        else:
            await writer.start_tls(context)
    return writer


async def who_is_at(address: str, timeout_s: float, proxy: Proxy | None = None) -> Presented:
    """Return the leaf shown at host:port; raises NothingSeen, also on timeout."""
    try:
        writer = await _handshake(address, timeout_s, proxy)
    except ProxyError as error:
        raise NothingSeen(Sight.UNREACHABLE, error) from None
    except TimeoutError:
        raise NothingSeen(Sight.SILENT) from None
    except ValueError, socket.gaierror:
        raise NothingSeen(Sight.UNKNOWN_NAME) from None
    except ssl.SSLError, ConnectionResetError, ConnectionAbortedError:
        # It accepted the connection, but not the handshake.
        raise NothingSeen(Sight.NO_TLS) from None
    except ConnectionRefusedError:
        raise NothingSeen(Sight.REFUSED) from None
    except OSError:
        raise NothingSeen(Sight.UNREACHABLE) from None
    try:
        der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        return read_presented(der)
    except PeerError:
        raise NothingSeen(Sight.SOMEBODY_ELSE) from None
    finally:
        writer.transport.abort()


async def sight_of(
    address: str, expected: bytes, now: float, timeout_s: float, proxy: Proxy | None = None
) -> Sight:
    """Whether the node `expected` answers at an address with a leaf that is valid at `now`."""
    try:
        presented = await who_is_at(address, timeout_s, proxy)
    except NothingSeen as nothing:
        return nothing.sight
    if presented.node_id != expected:
        return Sight.SOMEBODY_ELSE
    if not presented.not_before <= now <= presented.not_after:
        return Sight.OUT_OF_DATE
    return Sight.ANSWERS


async def who_answers_through(proxy: Proxy, address: str, timeout_s: float) -> bytes:
    """Return the id of the node at a join port, reached through a proxy.

    Raises UnreachableError if a later attempt may succeed, and UserError if the proxy refuses.
    """
    try:
        return (await who_is_at(address, timeout_s, proxy)).node_id
    except NothingSeen as nothing:
        error = nothing.proxy_error
    if error is None:
        raise UnreachableError(
            f"the proxy at {proxy.address} connected to {address}, but no Shoal node answers "
            f"there; check the address, and {INSPECTION_FIX}"
        )
    if error.status and not error.is_target_down:
        raise UserError(str(error), UNREACHABLE)
    raise UnreachableError(str(error))


def who_answers(address: str, timeout_s: float) -> bytes:
    """Return the id of the node at a join port; raises UnreachableError.

    Blocks for up to `timeout_s`, so call it from a thread.
    """
    connection = None
    try:
        with (
            socket.create_connection(split_address(address), timeout=timeout_s) as connection,
            unpinned_context().wrap_socket(connection) as secured,
        ):
            der = secured.getpeercert(binary_form=True)
    except OSError as error:
        if connection is not None and isinstance(error, TimeoutError):
            raise BusyError(
                f"{address} accepted the connection, but did not answer within {timeout_s:g} s"
            ) from None
        # SSLError is an OSError too: something answers, but not a node.
        kind = "not a join port" if isinstance(error, ssl.SSLError) else str(error)
        raise UnreachableError(
            f"no node answers at {address} ({kind}); check the address and that the node is running"
        ) from None
    try:
        return read_presented(der).node_id
    except PeerError as error:
        raise UnreachableError(f"the server at {address} is not a Shoal node: {error}") from None
