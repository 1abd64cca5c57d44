"""Parse addresses: host:port, and ID@host:port where the node's id is required."""

import ipaddress
import re

DEFAULT_LISTEN = "127.0.0.1:7400"
DEFAULT_INSPECT = "127.0.0.1:7600"
DEFAULT_DASHBOARD = "127.0.0.1:7800"
DEFAULT_SERVE = "127.0.0.1:8000"
# Default ports of a node's other listeners, as offsets from the members' port.
JOIN_PORT_ABOVE = 100
INSPECT_PORT_ABOVE = 200
METRICS_PORT_ABOVE = 300

_ID_BYTES = 32
_ADDRESS = re.compile(r"[A-Za-z0-9._:\[\]-]{1,255}")


def parse_node_id(text: str) -> bytes:
    """Parse a node id of 64 hexadecimal digits; raises ValueError."""
    try:
        node_id = bytes.fromhex(text)
    except ValueError:
        node_id = b""
    if len(node_id) != _ID_BYTES or len(text) != 2 * _ID_BYTES:
        raise ValueError(f'"{text}" is not a node id, which has 64 hexadecimal digits')
    return node_id


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" or "[v6]:port"; raises ValueError for anything else."""
    host, separator, port = address.rpartition(":")
    if not (separator and host and port.isascii() and port.isdigit() and int(port) <= 65535):
        raise ValueError(
            f'"{address}" is not a valid address; use host:port, such as {DEFAULT_LISTEN}'
        )
    if host.startswith("[") and host.endswith("]"):
        return host[1:-1], int(port)
    if ":" in host:
        raise ValueError(
            f'"{address}" is not a valid address; write an IPv6 address in brackets, as in '
            f"[{host}]:{port}"
        )
    return host, int(port)


def bracketed(host: str) -> str:
    """Format a host for use before a port, with brackets around an IPv6 address."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def is_loopback(address: str) -> bool:
    """Whether only this machine can reach the address. Of names, only localhost counts."""
    host, _ = split_address(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def everywhere(address: str) -> str:
    """Return the address for listening at the same port on all addresses of a machine."""
    host, port = split_address(address)
    return f"{'[::]' if ':' in host else '0.0.0.0'}:{port}"


def is_wildcard(address: str) -> bool:
    """Whether it stands for all addresses of a machine, which works for listening only."""
    host, _ = split_address(address)
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def split_peer(text: str) -> tuple[bytes, str]:
    """Split "ID@host:port" into id and address; raises ValueError for anything else."""
    node_id, separator, address = text.rpartition("@")
    if not separator:
        raise ValueError(
            f'"{text}" is not of the form ID@host:port; `shoal identity show` prints the id of a '
            "node"
        )
    split_address(address)
    return parse_node_id(node_id), address


def is_sound_address(text: str) -> bool:
    """Whether untrusted text is host:port and nothing more."""
    try:
        split_address(text)
    except ValueError:
        return False
    return _ADDRESS.fullmatch(text) is not None


def port_above(address: str, above: int, *, host: str = "") -> str:
    """Return an address with the port increased by `above`; port 0 stays 0.

    host: replaces the address's host. Raises ValueError if the port does not exist.
    """
    own, port = split_address(address)
    if port + above > 65535:
        raise ValueError(
            f"the node also needs port {port + above} (port {port} + {above}), which is above "
            "65535; choose a lower port, or set each address under [node]"
        )
    name = host or bracketed(own)
    return f"{name}:{port + above if port else 0}"
