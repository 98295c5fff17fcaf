"""Who asks, where proxies stand between: they say it in ``X-Forwarded-For``, and those that are trusted are believed.

In place of what uvicorn has for it: gRPC needs the same, IPv4 may come by a socket of IPv6, and the address goes to the
brokers, so it must be one.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

LOOPBACK_NETWORKS: Final = ("127.0.0.0/8", "::1")
ALL_NETWORKS: Final = ("0.0.0.0/0", "::/0")
ALLOW_IPS_VARIABLE: Final = "FORWARDED_ALLOW_IPS"
"""Of uvicorn: in place of those on this machine; ``*`` stands for all."""


class TrustedProxies:
    def __init__(self, listed: Sequence[str], variable: str | None = None) -> None:
        """listed: addresses and networks. variable: what VARIABLE has."""
        others = (
            LOOPBACK_NETWORKS
            if variable is None
            else [part.strip() for part in variable.replace("*", ",".join(ALL_NETWORKS)).split(",")]
        )
        self._networks = [network for text in (*listed, *others) if (network := _parse_network(text)) is not None]

    def is_trusted(self, address: str) -> bool:
        found = _parse_address(address)
        return found is not None and any(found in network for network in self._networks)

    def resolve_client_address(self, peer: str, forwarded_for: str) -> str:
        """The address of who asks: each proxy has put that of who asked it at the end."""
        found = _normalize_address(peer)
        for text in reversed(forwarded_for.split(",")):
            if not self.is_trusted(found) or _parse_address(text) is None:
                break
            found = _normalize_address(text)
        return found


class ForwardedHeadersMiddleware:
    """Around an application: it sees the caller as the proxies before it do."""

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
    """Also with a port, as some write it."""
    text = text.strip()
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        found = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    return getattr(found, "ipv4_mapped", None) or found


def _normalize_address(text: str) -> str:
    return str(_parse_address(text) or text)


def _parse_network(text: str) -> IPv4Network | IPv6Network | None:
    try:
        return ip_network(text)
    except ValueError:
        return None  # uvicorn took names, too, which no address is
