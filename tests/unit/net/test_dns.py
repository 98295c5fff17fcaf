"""The caching resolver, with a fake DNS server."""

import socket
import threading
from typing import Any

import pytest

from tests.unit.client.fake_broker import FakeBroker
from tq.net.dns import CachingResolver
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import parse_one
from tq.worker.session.connection import connect
from tq.worker.session.heartbeats import BlockingConnection


class Server:
    """A fake ``getaddrinfo`` that blocks while ``is_there`` is cleared."""

    def __init__(self, *addresses: str) -> None:
        self.places = addresses
        self.is_available = threading.Event()
        self.is_available.set()
        self.lookups_made = 0

    def __call__(self, host: str, port: int, **_more: Any) -> list[Any]:
        self.lookups_made += 1
        self.is_available.wait(60)
        if not self.places:
            raise socket.gaierror(socket.EAI_NONAME, "not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in self.places]


def resolve_hosts(resolver: CachingResolver, host: str, wait_s: float) -> list[str]:
    return [address[4][0] for address in resolver.resolve((host, 7), wait_s)]


def test_cached_result_is_used_while_dns_is_unavailable() -> None:
    server = Server("127.0.0.1")
    resolver = CachingResolver(server)
    assert resolve_hosts(resolver, "broker.test", 60) == ["127.0.0.1"]
    server.is_available.clear()
    for _ in range(3):
        assert resolve_hosts(resolver, "broker.test", 60) == ["127.0.0.1"]
    assert server.lookups_made == 2, "one look-up at a time"
    with pytest.raises(TimeoutError, match=r"other\.test .*0\.01 s"):
        resolver.resolve(("other.test", 7), 0.01)
    server.places = ("127.0.0.2",)
    server.is_available.set()
    assert resolve_hosts(resolver, "other.test", 60) == ["127.0.0.2"]


def test_ip_addresses_skip_the_lookup_and_errors_propagate() -> None:
    server = Server()
    resolver = CachingResolver(server)
    assert resolve_hosts(resolver, "127.0.0.1", 60) == ["127.0.0.1"]
    assert resolve_hosts(resolver, "::1", 60) == ["::1"]
    assert server.lookups_made == 0
    with pytest.raises(OSError, match="not known"):
        resolver.resolve(("broker.test", 7), 60)


async def test_both_connections_try_every_address_of_a_name() -> None:
    with FakeBroker(lambda request: m.PingReply(request.rid, 7)) as broker, socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))  # Bound but not listening.
        addresses = [deaf.getsockname(), parse_one(broker.address)]
        resolver = CachingResolver(
            lambda host, port, **_more: [(socket.AF_INET, socket.SOCK_STREAM, 6, "", address) for address in addresses]
        )
        connection = await connect(("broker.test", 7), ConnectionOptions("broker.test:7"), resolver)
        assert (await connection.handshake("w")).node == "n1"
        connection.close()
        blocking = BlockingConnection(("broker.test", 7), ConnectionOptions("broker.test:7"), "w", 20.0, resolver)
        assert blocking.request(20.0, m.Ping(1)) == m.PingReply(1, 7)
        blocking.close()
