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

SAFE: Final = ("GET", "HEAD", "OPTIONS")
OWN_SITES: Final = ("same-origin", "none")


class Guard:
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
        if host is not None and not self._is_ours(host):  # each browser sends one, and health checks may not
            raise WrongHost(
                f"the host name {host[:100]!r} is not allowed. Use the server's IP address, or add the name to "
                "http.hosts (`--host`)"
            )
        if method in SAFE or self.is_own(headers) or (self.is_listed(headers) and not is_page):
            return
        raise PermissionDenied(
            f"rejected a cross-site request from {headers.get('origin', 'an unknown origin')[:100]}. If you open the web "
            "UI at that address, add its host name to http.hosts (`--host`). To let that site's scripts call the API, "
            "add it to http.origins (`--origin`)"
        )

    def is_listed(self, headers: Mapping[str, str]) -> bool:
        return headers.get("origin") in self._origins

    def is_own(self, headers: Mapping[str, str]) -> bool:
        """It comes from a page of ours, or from no browser."""
        site, origin = headers.get("sec-fetch-site"), headers.get("origin")
        if site is not None:
            return site in OWN_SITES
        if origin is None:
            return True
        page, page_port = _place(origin)
        for host in (headers.get("host", ""), *headers.get("x-forwarded-host", "").split(",")):
            name, port = _place(f"//{host.strip()}")
            if name != page or not self._is_ours(host):
                continue
            if port in (None, page_port):
                return True
            if port == self._port:
                return False  # no proxy is between, and the page is that of another port
        return page in self._hosts

    def _is_ours(self, host: str) -> bool:
        name, _port = _place(f"//{host.strip()}")
        try:
            ipaddress.ip_address(name.partition("%")[0])
        except ValueError:
            if name.rstrip(".") in {"localhost", *self._hosts}:
                return True
            # What nginx calls the servers behind it, if it is told nothing else: nobody else can own such a name.
            return bool(self._hosts) and re.fullmatch(r"[\w-]+", name) is not None
        return True


def _place(url: str) -> tuple[str, int | None]:
    """Name, empty if there is none, and port."""
    try:
        parts = urlsplit(url.lower())
        return parts.hostname or "", parts.port or USUAL_PORTS.get(parts.scheme)
    except ValueError:
        return "", None


USUAL_PORTS: Final = {"http": 80, "https": 443}
