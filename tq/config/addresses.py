"""Parses and classifies the addresses, host names and origins in the configuration."""

import ipaddress
import re
from typing import Final

from tq import limits

PUNYCODE_HINT: Final = "Write non-ASCII names in Punycode, such as xn--mnchen-3ya.example"
DEFAULT_PORTS: Final = {"http": "80", "https": "443"}
"""The ports that browsers omit from an origin."""


WILDCARD_HOSTS = ("0.0.0.0", "::")
_ORIGIN: Final = re.compile(r"(?P<scheme>https?)://(?P<name>\[[^\]]+\]|[^:]+)(:(?P<port>.*))?", re.IGNORECASE)


def parse_address(field: str, value: str) -> tuple[str, int]:
    """Split ``"127.0.0.1:7379"`` or ``"[::1]:7379"`` into host and port. Raises ValueError that names ``field``."""
    host, _colon, port = value.strip().rpartition(":")
    has_brackets = host.startswith("[") and host.endswith("]")
    bare = host[1:-1] if has_brackets else host
    is_unbracketed_ipv6 = ":" in host and not has_brackets
    if not is_host(bare) or is_unbracketed_ipv6 or not _is_port(port):
        raise ValueError(
            f'{field} = "{value}": must have the form "host:port", such as "127.0.0.1:{limits.PORT_CLIENT}"'
        )
    return bare, int(port)


def is_loopback(address: str) -> bool:
    """Return whether ``address`` is a loopback IP address or might resolve to one.

    Host names are not resolved here, so the result is True for any host name. The broker checks the resolved address
    later, when it opens the socket.
    """
    host, _port = parse_address("address", address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return True


def is_strictly_local(address: str) -> bool:
    """Return whether only this machine can reach the address. Among host names, only localhost qualifies."""
    host, _port = parse_address("address", address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def describe_invalid_host(name: str) -> str | None:
    """Explain why ``name`` can never be the host in a browser's request. Return None if it can."""
    if _is_url_host(name):
        return None
    return (
        f'"{name}" is not a valid host name. Use a name such as "tasks.example", without a scheme, port or path. '
        f"Wildcards are not supported. {PUNYCODE_HINT}"
    )


def describe_invalid_origin(origin: str) -> str | None:
    """Explain why ``origin`` can never match a browser's ``Origin`` header. Return None if it can."""
    parts = _ORIGIN.fullmatch(origin)
    if parts is None or not _is_url_host(parts["name"]) or origin != origin.lower():
        return (
            f'"{origin}" is not a valid origin. Use "https://name" or "http://name:port", in lower case and without a '
            f"path. Wildcards are not supported. {PUNYCODE_HINT}"
        )
    port = parts["port"]
    if port is not None and (not _is_port(port) or port == DEFAULT_PORTS[parts["scheme"]]):
        return f'"{origin}" never matches, because browsers do not send this port in an origin. Remove ":{port}"'
    return None


def split_commas(text: str) -> list[str]:
    """Split a comma-separated list, and drop whitespace and empty items."""
    return [part.strip() for part in text.split(",") if part.strip()]


def _is_url_host(name: str) -> bool:
    return bool(re.fullmatch(r"\w([\w.-]*\w)?", name, re.ASCII)) or _is_ip(name.strip("[]"))


def _is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def is_host(text: str) -> bool:
    """Return whether the text is an IP address or a syntactically possible host name."""
    try:
        text.encode("idna")
    except UnicodeError:
        return False
    return bool(text) and not any(character.isspace() for character in text)


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 5 and 0 < int(text) < 65_536
