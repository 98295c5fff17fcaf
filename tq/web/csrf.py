"""Protects the web server against DNS rebinding and cross-site request forgery.

A development node requires no API key, and any website can make a browser send requests to it. Two rules prevent that:

- The ``Host`` header must be an IP address, localhost, or a name that the operator has listed. Otherwise an attacker's
  name could resolve to this server, and the attacker's pages would have the same origin as the web UI.
- A request that changes state must come from the web UI's own pages, as reported by the browser, or not from a browser.

Over plain HTTP, browsers report only the page's ``Origin``, which is compared with ``Host``. A proxy may have replaced
``Host`` with tq's address, with the name without its port, or with its own name for the upstream servers. A page
therefore also counts as same-origin if the operator has listed its host name.
"""

import ipaddress
import re
from collections.abc import Collection, Mapping
from typing import Final
from urllib.parse import urlsplit

from tq.errors import PermissionDenied, WrongHost

SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
SAME_ORIGIN_FETCH_SITES: Final = ("same-origin", "none")


class CsrfGuard:
    """Checks the ``Host`` and ``Origin`` headers of requests against the allowed names."""

    def __init__(self, hosts: Collection[str], origins: Collection[str] = (), port: int | None = None) -> None:
        """Configure the allowed hosts and origins.

        Args:
            hosts: This server's names in lower case, in addition to localhost and IP addresses.
            origins: Other sites whose scripts may call the API.
            port: The port to which browsers connect if there is no proxy.
        """
        self._hosts = hosts
        self._origins = origins
        self._port = port

    def check(self, method: str, headers: Mapping[str, str], *, is_page: bool = False) -> None:
        """Raise WrongHost or PermissionDenied unless the request is allowed.

        Header names must be in lower case. ``is_page`` marks a request to the web UI, which even allowed origins may
        not use.
        """
        host = headers.get("host")
        # Browsers always send Host, but health checks may omit it.
        if host is not None and not self._is_allowed_host(host):
            raise WrongHost(
                f"the host name {host[:100]!r} is not allowed. Use the server's IP address, or add the name to "
                "http.hosts (`--host`)"
            )
        if method in SAFE_METHODS or self.is_same_origin(headers) or (self.is_allowed_origin(headers) and not is_page):
            return
        raise PermissionDenied(
            f"rejected a cross-site request from {headers.get('origin', 'an unknown origin')[:100]}. "
            "If you open the web UI at that address, add its host name to http.hosts (`--host`). "
            "To let that site's scripts call the API, add it to http.origins (`--origin`)"
        )

    def is_allowed_origin(self, headers: Mapping[str, str]) -> bool:
        return headers.get("origin") in self._origins

    def is_same_origin(self, headers: Mapping[str, str]) -> bool:
        """Return whether the request comes from one of this server's pages, or not from a browser.

        ``Sec-Fetch-Site`` decides if it is present. A request with neither that header nor ``Origin`` does not come
        from a browser. Otherwise ``Origin`` must match ``Host`` or ``X-Forwarded-Host``.
        """
        site, origin = headers.get("sec-fetch-site"), headers.get("origin")
        if site is not None:
            return site in SAME_ORIGIN_FETCH_SITES
        if origin is None:
            return True
        origin_name, origin_port = _split_host_port(origin)
        for host in (headers.get("host", ""), *headers.get("x-forwarded-host", "").split(",")):
            name, port = _split_host_port(f"//{host.strip()}")
            if name != origin_name or not self._is_allowed_host(host):
                continue
            if port in (None, origin_port):
                return True
            if port == self._port:
                # The browser addressed this server's own port, so no proxy has changed the port. The origin has a
                # different port, so the page comes from another server on the same host.
                return False
        # A proxy may have rewritten both host headers, so an origin whose name the operator has listed is accepted too.
        return origin_name in self._hosts

    def _is_allowed_host(self, host: str) -> bool:
        """Return whether a ``Host`` header is safe from DNS rebinding: an IP address, localhost or a listed name."""
        name, _port = _split_host_port(f"//{host.strip()}")
        try:
            ipaddress.ip_address(name.partition("%")[0])
        except ValueError:
            if name.rstrip(".") in {"localhost", *self._hosts}:
                return True
            # A server with listed names may be behind a proxy, and by default nginx sends the name of its upstream
            # block, such as "backend". That is safe to accept, because an attacker cannot register a domain name
            # without a dot.
            return bool(self._hosts) and re.fullmatch(r"[\w-]+", name) is not None
        return True


def _split_host_port(url: str) -> tuple[str, int | None]:
    """Return a URL's host name and port. The name is empty if the URL is invalid or has none."""
    try:
        parts = urlsplit(url.lower())
        return parts.hostname or "", parts.port or DEFAULT_PORTS.get(parts.scheme)
    except ValueError:
        return "", None


DEFAULT_PORTS: Final = {"http": 80, "https": 443}
