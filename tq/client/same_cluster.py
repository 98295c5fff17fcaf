"""Checks whether broker addresses from another process belong to the cluster of a client."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from typing import Final

from tq.client.blocking import Client, verb
from tq.client.kept import memory_window_ms
from tq.dial.access import Access
from tq.errors import InvalidRequest, TqError
from tq.protocol.addresses import UNIX, Address, parse_one, show

PROBE_S: Final = 1.0

_connect = verb(memory_window_ms)


def is_same_cluster(client: Client, brokers: Sequence[str], timeout: float) -> bool:
    """Return whether ``brokers`` are known to belong to the cluster of ``client``.

    That is the case if one of them is, or resolves to, an address that the client was given or that its cluster
    advertises. Otherwise a broker at these addresses must report the same cluster ID.

    Raises:
        TqError: the client's own cluster did not respond within ``timeout`` seconds.
    """
    try:
        addresses = [parse_one(broker) for broker in brokers]
    except InvalidRequest:
        return False
    if not set(addresses).isdisjoint(client.known_addresses):
        return True
    _connect(client, timeout)
    if not _resolved(addresses).isdisjoint(_resolved(client.known_addresses)):
        return True
    return _cluster_id_at(addresses) == client.cluster_id


def _resolved(addresses: Iterable[Address]) -> set[Address]:
    """Return the addresses together with the IP addresses of their host names."""
    found = set(addresses)
    for host, port in [address for address in found if not address[0].startswith(UNIX)]:
        try:
            found.update((str(info[4][0]), port) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except (OSError, UnicodeError):  # The name may exist only on another network. It is still compared as text.
            continue
    return found


def _cluster_id_at(addresses: Sequence[Address]) -> str | None:
    """Return the cluster ID, or None if no broker responds or the cluster requires an API key."""
    try:
        with _AnonymousClient([show(address) for address in addresses], reach=0, name="tq-outbox") as probe:
            _connect(probe, PROBE_S)
            return probe.cluster_id
    except TqError:
        return None


class _AnonymousAccess(Access):
    def auth(self) -> None:
        return None


class _AnonymousClient(Client):
    """A client that ignores the API key in the environment, because its addresses may belong to anyone."""

    def _begin(self) -> None:
        self._access = _AnonymousAccess([show(address) for address in self._access.addresses])
        super()._begin()
