"""The HTTP proxy of a node: its URL, and the messages that explain its failures. No I/O."""

import base64
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self
from urllib.parse import quote, unquote

from shoal.node.common.addresses import is_sound_address

PROXY_VARIABLE = "SHOAL_NODE__PROXY"
# Some proxies answer a wrong password with 401 instead of 407.
UNAUTHORIZED, FORBIDDEN = (401, 407), 403
_SCHEME = re.compile(r"([a-z][a-z0-9]*)://", re.IGNORECASE)
_OPTION = re.compile(r".*?proxy\s*=", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Proxy:
    """A proxy that supports CONNECT. `credentials` is "user:password", or "" for none."""

    address: str
    credentials: str = field(default="", repr=False)

    @classmethod
    def parse(cls, url: str) -> Self | None:
        """Parse [http://][user:password@]host:port, or "" for no proxy.

        Raises ValueError, whose message never quotes the URL.
        """
        if not (url := url.strip()):
            return None
        scheme, credentials, address = _parts(url)
        if scheme.lower() not in ("", "http://"):
            raise ValueError(
                f"a proxy's URL must start with http://, not {scheme}; the connections through "
                "it are encrypted in any case"
            )
        if not is_sound_address(address := address.removesuffix("/")):
            raise ValueError("a proxy's URL needs a host and a port, as in http://proxy:3128")
        if credentials and ":" not in credentials:
            raise ValueError(
                "a proxy's user needs a password, as in http://USER:PASSWORD@proxy:3128"
            )
        return cls(address, unquote(credentials))

    @property
    def header(self) -> str:
        """The header line for Basic authentication, or "" without credentials."""
        encoded = base64.b64encode(self.credentials.encode(errors="surrogateescape")).decode()
        return f"Proxy-Authorization: Basic {encoded}" if encoded else ""

    def unreachable(self, why: str) -> str:
        """Explain that the proxy itself does not respond."""
        return (
            f"the proxy at {self.address} cannot be reached ({why}); check its address in "
            "node.proxy or --proxy, and that it is running"
        )

    def refusal(self, status: int, target: str) -> str:
        """Explain the HTTP status with which the proxy answered a CONNECT to `target`."""
        if status in UNAUTHORIZED and self.credentials:
            what = "rejected the user name or password"
            fix = "check them, and that the proxy accepts Basic authentication"
        elif status in UNAUTHORIZED:
            what = "requires authentication"
            fix = f"give its URL as http://USER:PASSWORD@{self.address}"
        elif status == FORBIDDEN:
            what = f"forbids connections to {target}"
            fix = (
                "ask its administrator to allow CONNECT to that host and port, since many proxies "
                "allow only port 443"
            )
        elif status >= 500:
            what = f"could not connect to {target}"
            fix = "check the address and that the node is running"
        else:
            what = f"did not accept CONNECT to {target}"
            fix = "check that it is an HTTP proxy that allows CONNECT"
        return f"the proxy at {self.address} {what} (HTTP {status}); {fix}"

    def explain(self, details: str, target: str) -> str:
        """Reword gRPC's description of a failed connection if the proxy is the cause."""
        if found := re.search(r"HTTP proxy returned response code (\d+)", details):
            return self.refusal(int(found[1]), target)
        # The proxy is the only host that a proxied channel resolves and connects to.
        if found := re.search(r"Failed to connect to remote host: ([^;]+)", details):
            return self.unreachable(found[1])
        if "errors resolving" in details:
            return self.unreachable("its name cannot be resolved")
        return details


def connect_target(address: str) -> str:
    """Escape an address for a CONNECT request, because other members supply addresses."""
    return quote(address, safe=":[]")


def without_password(url: str) -> str:
    """Return a proxy's URL for display. It need not be valid."""
    scheme, credentials, address = _parts(url)
    return f"{scheme}***@{address}" if credentials else url


def without_passwords(arguments: Sequence[str]) -> list[str]:
    """Return a command line for display, with the credentials of proxies hidden."""
    shown = []
    for previous, argument in zip(("", *arguments), arguments, strict=False):
        if previous == "--proxy":
            shown.append(without_password(argument))
        elif option := _OPTION.match(argument):
            shown.append(option[0] + without_password(argument[option.end() :]))
        else:
            shown.append(argument)
    return shown


def _parts(url: str) -> tuple[str, str, str]:
    """Split off the scheme and the credentials. Unlike urlsplit, it allows / # ? in a password."""
    scheme = found[0] if (found := _SCHEME.match(url)) else ""
    credentials, _, address = url.removeprefix(scheme).rpartition("@")
    return scheme, credentials, address
