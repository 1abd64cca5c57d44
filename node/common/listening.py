"""Whether this machine can listen at an address now, and if not, why."""

import errno
import socket
from enum import StrEnum

from shoal.node.common.addresses import split_address


class Port(StrEnum):
    """The result of binding a port."""

    OFF = "off"
    FREE = "free"
    TAKEN = "taken"
    NOT_OURS = "not-ours"
    DENIED = "denied"
    UNKNOWN_NAME = "unknown-name"


# Failures that may resolve themselves once the network or DNS comes up.
MAY_PASS = (Port.NOT_OURS, Port.UNKNOWN_NAME)


def try_port(address: str) -> Port:
    """Bind the port as the node would, then release it; may block on resolving a name."""
    if not address:
        return Port.OFF
    host, number = split_address(address)
    try:
        (family, kind, proto, _, place), *_ = socket.getaddrinfo(
            host, number, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except OSError:
        return Port.UNKNOWN_NAME
    with socket.socket(family, kind, proto) as probe:
        # As the node does: connections in TIME_WAIT do not keep it from starting.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(place)
        except OSError as error:
            return _why(error)
    return Port.FREE


def _why(error: OSError) -> Port:
    known = {
        errno.EADDRINUSE: Port.TAKEN,
        errno.EADDRNOTAVAIL: Port.NOT_OURS,
        errno.EACCES: Port.DENIED,
        errno.EPERM: Port.DENIED,
    }
    return known.get(error.errno or 0, Port.NOT_OURS)
