"""Whom a browser speaks for. A node of a developer asks for no key, and any page of the web can send requests to it.

- The ``Host`` must be an address, localhost, or a name that the operator has listed: else a name of somebody else's may
  stand for our address (DNS rebinding), and its pages would be of the same origin as ours.
- What changes something must come from our own pages, as the browser itself says it, or from no browser.

Over plain HTTP browsers name only the ``Origin`` of a page, and proxies may have put anything in the place of the
``Host`` that it was asked for: the address of tq, the name without the port, a name of their own for all servers
behind them. So a page is ours, too, if its name is one that the operator has listed.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Mapping
from typing import Final
from urllib.parse import urlsplit

from tq.errors import PermissionDenied, WrongHost

SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
SAME_ORIGIN_FETCH_SITES: Final = ("same-origin", "none")


class CsrfGuard:
    def __init__(self, hosts: Collection[str], origins: Collection[str] = (), port: int | None = None) -> None:
        """hosts: names of this server, beside localhost and addresses, in small letters. origins: other sites whose
        scripts may use the API. port: at which browsers come if there is no proxy."""
        self._hosts = hosts
        self._origins = origins
        self._port = port

    def check(self, method: str, headers: Mapping[str, str], *, is_page: bool = False) -> None:
        """headers: with names in lower case. is_page: it is for nobody else's scripts. Raises WrongHost,
        PermissionDenied."""
        host = headers.get("host")
        if host is not None and not self._is_allowed_host(host):  # each browser sends one, and health checks may not
            raise WrongHost(
                f"the host name {host[:100]!r} is not allowed. Use the server's IP address, or add the name to "
                "http.hosts (`--host`)"
            )
        if method in SAFE_METHODS or self.is_same_origin(headers) or (self.is_allowed_origin(headers) and not is_page):
            return
        raise PermissionDenied(
            f"rejected a cross-site request from {headers.get('origin', 'an unknown origin')[:100]}. If you open the web "
            "UI at that address, add its host name to http.hosts (`--host`). To let that site's scripts call the API, "
            "add it to http.origins (`--origin`)"
        )

    def is_allowed_origin(self, headers: Mapping[str, str]) -> bool:
        return headers.get("origin") in self._origins

    def is_same_origin(self, headers: Mapping[str, str]) -> bool:
        """It comes from a page of ours, or from no browser."""
        site, origin = headers.get("sec-fetch-site"), headers.get("origin")
        if site is not None:
            return site in SAME_ORIGIN_FETCH_SITES
        if origin is None:
            return True
        page, page_port = _split_host_port(origin)
        for host in (headers.get("host", ""), *headers.get("x-forwarded-host", "").split(",")):
            name, port = _split_host_port(f"//{host.strip()}")
            if name != page or not self._is_allowed_host(host):
                continue
            if port in (None, page_port):
                return True
            if port == self._port:
                return False  # no proxy is between, and the page is that of another port
        return page in self._hosts

    def _is_allowed_host(self, host: str) -> bool:
        name, _port = _split_host_port(f"//{host.strip()}")
        try:
            ipaddress.ip_address(name.partition("%")[0])
        except ValueError:
            if name.rstrip(".") in {"localhost", *self._hosts}:
                return True
            # What nginx calls the servers behind it, if it is told nothing else: nobody else can own such a name.
            return bool(self._hosts) and re.fullmatch(r"[\w-]+", name) is not None
        return True


def _split_host_port(url: str) -> tuple[str, int | None]:
    """Name, empty if there is none, and port."""
    try:
        parts = urlsplit(url.lower())
        return parts.hostname or "", parts.port or DEFAULT_PORTS.get(parts.scheme)
    except ValueError:
        return "", None


DEFAULT_PORTS: Final = {"http": 80, "https": 443}
