"""Find free loopback ports."""

import os
import random
import socket
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from itertools import cycle, islice

from shoal.node.common.addresses import INSPECT_PORT_ABOVE, JOIN_PORT_ABOVE, METRICS_PORT_ABOVE
from shoal.node.common.errors import UserError

_FIRST_PORT = 7400
_PORTS_TRIED = 1000
# Below the range of ephemeral ports, so that no outgoing connection takes one meanwhile.
CHANCE_PORTS = range(16_000, 32_000)
_LISTENERS = (0, JOIN_PORT_ABOVE, INSPECT_PORT_ABOVE, METRICS_PORT_ABOVE)
# Only the first quarter of each block is handed out; the rest is for those nodes' other listeners.
_BLOCK = len(_LISTENERS) * JOIN_PORT_ABOVE
# The file descriptors of this process's latest claims, enough for the longest run of ports.
_claims: deque[int] = deque(maxlen=JOIN_PORT_ABOVE)


def free_address() -> str:
    """The first free loopback port from 7400 on that no other starting node has chosen."""
    for port in range(_FIRST_PORT, _FIRST_PORT + _PORTS_TRIED):
        if _is_free(port) and _reserve(port):
            return f"127.0.0.1:{port}"
    raise UserError(
        f"no port from {_FIRST_PORT} upwards is free; choose an address with --listen HOST:PORT"
    )


def _reserve(port: int) -> bool:
    """Claim a port against other processes, because its node listens only much later.

    The claim is a UDP socket with the same number, which does not get in the way of TCP.
    """
    with socket.socket(type=socket.SOCK_DGRAM) as claim:
        try:
            claim.bind(("127.0.0.1", port))
        except OSError:
            return False
        if len(_claims) == _claims.maxlen:
            os.close(_claims.popleft())
        _claims.append(claim.detach())
    return True


def free_ports(count: int) -> list[int]:
    """Return `count` consecutive loopback ports that are free and that no other process chose.

    A port is reused only after all others have been, since its node may not have started yet.
    """
    ports: list[int] = []
    for port in islice(_in_turn(), len(CHANCE_PORTS) + count):
        ports = [*ports, port] if port % _BLOCK < JOIN_PORT_ABOVE and _is_free(port) else []
        if len(ports) == count:
            if all(map(_reserve, ports)):
                return ports
            ports = []
    raise UserError(
        f"cannot find {count} consecutive free ports from {CHANCE_PORTS[0]} upwards; stop other "
        "nodes or start fewer"
    )


@contextmanager
def claimed_ports(among: range, count: int) -> Iterator[list[int]]:
    """Hold up to `count` free loopback ports of a range against other processes."""
    ports: list[int] = []
    with ExitStack() as claims:
        for port in among:
            with suppress(OSError), ExitStack() as attempt, socket.socket() as probe:
                attempt.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(
                    ("127.0.0.1", port)
                )
                # As the listeners do, so that closed connections do not use up a small range.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("127.0.0.1", port))
                claims.push(attempt.pop_all())
                ports.append(port)
            if len(ports) == count:
                break
        yield ports


@cache
def _in_turn() -> Iterator[int]:
    """Cycle through all ports from a random start, so that two processes rarely compete."""
    return islice(cycle(CHANCE_PORTS), random.SystemRandom().randrange(len(CHANCE_PORTS)), None)


def _is_free(port: int) -> bool:
    """Whether a port and those of the node's other listeners can be bound."""
    for above in _LISTENERS:
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port + above))
            except OSError:
                return False
    return True
