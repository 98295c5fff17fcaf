"""Determines the client's address from the ``X-Forwarded-For`` header of trusted proxies.

This replaces Uvicorn's implementation for three reasons: gRPC needs the same logic, an IPv4 client can arrive through
an IPv6 socket, and the result is sent to the brokers, so it must be a valid address.
"""

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

LOOPBACK_NETWORKS: Final = ("127.0.0.0/8", "::1")
ALL_NETWORKS: Final = ("0.0.0.0/0", "::/0")
ALLOW_IPS_VARIABLE: Final = "FORWARDED_ALLOW_IPS"
"""Uvicorn's environment variable for trusted proxies. It replaces the loopback default, and ``*`` trusts all addresses.
"""


class TrustedProxies:
    """The networks of the reverse proxies whose ``X-Forwarded-*`` headers this server believes."""

    def __init__(self, listed: Sequence[str], allow_ips: str | None = None) -> None:
        """Trust proxies in the ``listed`` networks, and by default also proxies on this machine.

        ``allow_ips`` is the value of Uvicorn's ``FORWARDED_ALLOW_IPS`` environment variable. If it is set, its
        comma-separated networks are trusted instead of this machine, and ``*`` stands for all addresses.
        """
        defaults: Sequence[str] = LOOPBACK_NETWORKS
        if allow_ips is not None:
            defaults = [part.strip() for part in allow_ips.replace("*", ",".join(ALL_NETWORKS)).split(",")]
        self._networks = [network for text in (*listed, *defaults) if (network := _parse_network(text)) is not None]

    def is_trusted(self, address: str) -> bool:
        parsed = _parse_address(address)
        return parsed is not None and any(parsed in network for network in self._networks)

    def resolve_client_address(self, peer: str, forwarded_for: str) -> str:
        """Return the client's IP address, from the connection's ``peer`` and its ``X-Forwarded-For`` header.

        Each proxy appends the address from which it received the request. The header is therefore read from right to
        left, up to the first address that is not a trusted proxy.
        """
        address = _normalize_address(peer)
        for text in reversed(forwarded_for.split(",")):
            if not self.is_trusted(address) or _parse_address(text) is None:
                break
            address = _normalize_address(text)
        return address


class ForwardedHeadersMiddleware:
    """ASGI middleware that replaces the client address and the scheme with those that trusted proxies report."""

    def __init__(self, app: ASGIApp, proxies: TrustedProxies) -> None:
        self._app = app
        self._proxies = proxies

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["client"]:
            peer, port = scope["client"]
            headers = Headers(scope=scope)
            scope["client"] = (
                self._proxies.resolve_client_address(peer, ",".join(headers.getlist("x-forwarded-for"))),
                port,
            )
            scheme = headers.get("x-forwarded-proto", "").partition(",")[0].strip().lower()
            if scheme in ("http", "https") and self._proxies.is_trusted(peer):
                scope["scheme"] = scheme
        await self._app(scope, receive, send)


def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address that may have a port, as some proxies send it. Returns None if it is invalid."""
    text = text.strip()
    # Remove the port from "[IPv6]:port" or "IPv4:port".
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        # Ignore an IPv6 zone, such as "%eth0".
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    # Convert an address such as ::ffff:10.0.0.1 to IPv4, so that it matches IPv4 networks.
    return getattr(address, "ipv4_mapped", None) or address


def _normalize_address(text: str) -> str:
    return str(_parse_address(text) or text)


def _parse_network(text: str) -> IPv4Network | IPv6Network | None:
    try:
        return ip_network(text)
    except ValueError:
        return None  # Uvicorn also accepted host names here, but they never match an address.
