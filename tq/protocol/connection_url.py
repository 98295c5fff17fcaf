"""Reads and writes the connection URL, ``tqs://:KEY@HOST,HOST?ca=CA``, which has all that a client needs to connect.

The URL is an ordinary list of addresses, in which one address's scheme, credentials and CA apply to all of them. It
holds whole CA certificates. With only a hash, a client would have to fetch them over an unverified connection.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from tq import limits
from tq.protocol.addresses import (
    Address,
    AddressParts,
    format_address,
    invalid_brokers,
    is_secure,
    parse,
    parse_userinfo,
    split_addresses,
)

SYSTEM_CA: Final = "system"
"""The value of ``?ca=`` that selects the system's CAs."""


def parse_ca(brokers: str | list[str]) -> str | None:
    """Return the value of ``?ca=``, or None if no address has one. Raises InvalidRequest."""
    values = _find_cas(brokers)
    if values and (len(values) > 1 or not is_secure(brokers)):
        raise invalid_brokers(brokers, "?ca= requires tqs://, and must be the same in all addresses")
    return values.pop() if values else None


def format_url(addresses: Iterable[Address], ca: str | None, userinfo: str = "") -> str:
    """Return a connection URL. It omits default ports, because other URL parsers accept at most one port."""
    hosts = ",".join(format_address(address).removesuffix(f":{limits.PORT_CLIENT}") for address in addresses)
    return str(AddressParts("tqs://", userinfo, hosts, "" if ca is None else f"?ca={ca}"))


def without_credentials(brokers: str) -> str:
    """Return the addresses with their scheme and CA, but without any API key or password."""
    return ",".join(str(AddressParts.of(text)._replace(userinfo="")) for text in split_addresses(brokers))


def with_access_of(source: str | None, brokers: str) -> str:
    """Return ``brokers`` with the TLS, CA and credentials of ``source``, except where it specifies its own.

    Nothing is added unless ``source`` uses TLS and ``brokers`` can use it too. Raises InvalidRequest.
    """
    if not source or not is_secure(source) or is_secure(brokers) is False or not can_use_tls(parse(brokers)):
        return brokers
    ca = min(_find_cas(brokers) or _find_cas(source), default=None)
    userinfo = min(parse_userinfo(brokers) or parse_userinfo(source), default="")
    return format_url(parse(brokers), ca, userinfo)


def can_use_tls(addresses: Iterable[Address]) -> bool:
    """Return whether all addresses are TCP addresses, as opposed to Unix sockets and embedded queues."""
    return all(port for _host, port in addresses)


def _find_cas(brokers: str | list[str]) -> set[str]:
    return {ca for text in split_addresses(brokers) if (ca := AddressParts.of(text).ca) is not None}


def warn_about_visible_key(option: str, warn: Callable[[str], object]) -> None:
    """Call ``warn`` with a message if this value of ``--brokers`` contains credentials."""
    if parse_userinfo(option):
        warn("tq: other users of this machine can see the key in --brokers in the process list. Use TQ_BROKERS instead")
