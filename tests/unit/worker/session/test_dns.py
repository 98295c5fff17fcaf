"""Names of hosts, with a name server that the test plays."""

from __future__ import annotations

import socket
import threading
from typing import Any

import pytest

from tests.unit.client.fake_broker import FakeBroker
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import parse_one
from tq.worker.session.connection import connect
from tq.worker.session.dns import CachingResolver
from tq.worker.session.heartbeats import BlockingConnection


class Server:
    """Answers as long as it is not ``away``; then it lets people wait."""

    def __init__(self, *places: str) -> None:
        self.places = places
        self.is_there = threading.Event()
        self.is_there.set()
        self.asked = 0

    def __call__(self, host: str, port: int, **_more: Any) -> list[Any]:
        self.asked += 1
        self.is_there.wait(60)
        if not self.places:
            raise socket.gaierror(socket.EAI_NONAME, "not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (place, port)) for place in self.places]


def found(names: CachingResolver, host: str, wait_s: float) -> list[str]:
    return [place[4][0] for place in names.resolve((host, 7), wait_s)]


def test_what_was_found_last_is_taken_while_the_name_server_is_away() -> None:
    server = Server("127.0.0.1")
    names = CachingResolver(server)
    assert found(names, "broker.test", 60) == ["127.0.0.1"]
    server.is_there.clear()
    for _ in range(3):
        assert found(names, "broker.test", 60) == ["127.0.0.1"]
    assert server.asked == 2, "one look-up at a time"
    with pytest.raises(TimeoutError, match=r"other\.test .*0\.01 s"):
        names.resolve(("other.test", 7), 0.01)
    server.places = ("127.0.0.2",)
    server.is_there.set()
    assert found(names, "other.test", 60) == ["127.0.0.2"]


def test_numbers_are_not_looked_up_and_errors_are_said() -> None:
    server = Server()
    names = CachingResolver(server)
    assert found(names, "127.0.0.1", 60) == ["127.0.0.1"]
    assert found(names, "::1", 60) == ["::1"]
    assert server.asked == 0
    with pytest.raises(OSError, match="not known"):
        names.resolve(("broker.test", 7), 60)


async def test_both_connections_of_a_worker_try_all_places_of_a_name() -> None:
    with FakeBroker(lambda request: m.PingReply(request.rid, 7)) as broker, socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))  # and does not listen
        places = [deaf.getsockname(), parse_one(broker.address)]
        names = CachingResolver(
            lambda host, port, **_more: [(socket.AF_INET, socket.SOCK_STREAM, 6, "", place) for place in places]
        )
        connection = await connect(("broker.test", 7), ConnectionOptions("broker.test:7"), names)
        assert (await connection.handshake("w")).node == "n1"
        connection.close()
        wire = BlockingConnection(("broker.test", 7), ConnectionOptions("broker.test:7"), "w", 20.0, names)
        assert wire.request(20.0, m.Ping(1)) == m.PingReply(1, 7)
        wire.close()
