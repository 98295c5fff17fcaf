"""Tests for the fast path of a single client."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from tq.broker.core.connection import Connection
from tq.broker.leader.fast_path import FastPath
from tq.protocol import messages as m
from tq.protocol.frames import encode_frame


class Desk:
    """A fake broker for which every PING needs an entry. It records what happens in ``did``."""

    def __init__(self) -> None:
        self.did: list[str] = []
        self.node: Any = SimpleNamespace(run_now=lambda: self.did.append("turn"))
        self.calls = FastPath(self.node, lambda: self.did.append("wake"))
        self.on_request: Callable[[], None] = self.calls.request_turn

    def connect(self) -> Connection:
        connection = Connection(SimpleNamespace(), "peer", {}, lambda _session, _grants: None)  # type: ignore[arg-type]
        connection.protocol.skip_hello()
        return connection

    def handle_request(self, _connection: Connection, _message: m.Message) -> None:
        self.did.append("asked")
        self.on_request()

    def flush(self) -> None:
        self.did.append("answered")

    def read(self, connection: Connection, *rids: int) -> list[str]:
        data = b"".join(encode_frame(m.Ping.TYPE, bytes((0x81, rid))) for rid in rids)
        self.did.clear()
        assert self.calls.receive_data(self, connection, data)
        return self.did


@pytest.fixture
def desk() -> Desk:
    return Desk()


def test_single_client_gets_an_immediate_turn(desk):
    client = desk.connect()
    assert desk.read(client, 1) == ["asked", "answered", "wake"]
    assert desk.read(client, 2) == ["asked", "answered", "turn"]
    assert desk.read(client, 3, 4) == ["asked", "asked", "answered", "turn"]


def test_concurrent_clients_share_the_next_turn(desk):
    first, second = desk.connect(), desk.connect()
    for rid in range(1, 4):
        assert desk.read(first, rid) == ["asked", "answered", "wake"]
        assert desk.read(second, rid) == ["asked", "answered", "wake"]


def test_request_without_an_entry_is_ignored(desk):
    first, second = desk.connect(), desk.connect()
    desk.read(first, 1)
    desk.on_request = lambda: None
    assert desk.read(second, 1) == ["asked", "answered"]
    desk.on_request = desk.calls.request_turn
    assert desk.read(first, 2)[-1] == "turn"


def test_proposal_outside_a_read_wakes_the_driver(desk):
    desk.calls.request_turn()
    assert desk.did == ["wake"]


def test_driver_without_run_now_is_woken(desk):
    desk.node.run_now = None
    client = desk.connect()
    assert [desk.read(client, rid)[-1] for rid in (1, 2)] == ["wake", "wake"]


def test_no_turn_runs_after_a_failure(desk):
    client = desk.connect()
    desk.read(client, 1)

    def fail() -> None:
        desk.calls.request_turn()
        raise OSError("the disk is gone")

    desk.on_request = fail
    with pytest.raises(OSError, match="the disk is gone"):
        desk.read(client, 2)
    assert desk.did == ["asked", "wake"]
