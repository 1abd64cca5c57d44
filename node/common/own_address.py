"""The address under which other machines reach this one."""

import ipaddress
import socket
from collections.abc import Iterator

import psutil

from shoal.node.common.addresses import bracketed

# Reserved for documentation. Connecting a UDP socket sends nothing; it only asks for the route.
_ELSEWHERE: tuple[tuple[int, str], ...] = (
    (socket.AF_INET, "192.0.2.1"),
    (socket.AF_INET6, "2001:db8::1"),
)
_ANY_PORT = 9
# Interfaces of this machine's own containers and virtual machines.
_INNER = ("docker", "br-", "veth", "virbr", "cni", "flannel", "podman", "lxc")


def own_address(towards: str = "") -> str:
    """Return the local address of the route to a host, or else of the default route.

    An IPv6 address has brackets. The result is "" if there is no route, or only a loopback one.
    Without a default route, as in an isolated network, it is the address in that network.
    """
    ways = _ELSEWHERE
    if towards:
        try:
            found = socket.getaddrinfo(towards, _ANY_PORT, type=socket.SOCK_DGRAM)
        except OSError:
            return ""
        ways = tuple((family, str(address[0])) for family, _, _, _, address in found)
    for family, target in ways:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            try:
                probe.connect((target, _ANY_PORT))
            except OSError:
                continue
            host = probe.getsockname()[0].partition("%")[0]
            if not ipaddress.ip_address(host).is_loopback:
                return bracketed(host)
    return "" if towards else next(_addresses(), "")


def _addresses() -> Iterator[str]:
    """The addresses of this machine's networks, those of IPv4 first."""
    states = psutil.net_if_stats()
    for family, _ in _ELSEWHERE:
        for name, addresses in psutil.net_if_addrs().items():
            if name.startswith(_INNER) or name not in states or not states[name].isup:
                continue
            for each in addresses:
                host = each.address.partition("%")[0]
                if each.family != family:
                    continue
                found = ipaddress.ip_address(host)
                if not found.is_loopback and not found.is_link_local:
                    yield bracketed(host)
