"""Tests that handlers use only the ``Requester`` protocol, so that any implementation can replace a connection."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from tests.unit.broker.handlers.test_dispatch import REQUESTS, with_group
from tests.unit.broker.rig import SESSION, BrokerRig, task, task_id
from tq.broker.core.principal import UNRESTRICTED
from tq.broker.core.requester import Requester
from tq.errors import TqError, to_wire
from tq.model import cbor
from tq.protocol import messages as m


class Plain:
    """A requester that stores its responses as messages."""

    def __init__(self) -> None:
        self.peer = "a test"
        self.principal = UNRESTRICTED
        self.is_relayed = False
        self.is_closed = False
        self.unsent_bytes = 0
        self.on_close: dict[object, Callable[[], object]] = {}
        self.received: list[Any] = []

    def send(self, message: m.Message) -> bool:
        self.received.append(message)
        return True

    def accept_hello(self, reply: m.HelloReply) -> None:
        self.send(reply)

    def send_error(self, rid: int | None, error: TqError) -> None:
        self.send(m.ErrorReply(rid, to_wire(error)))

    def end(self, error: TqError) -> None:
        self.send_error(None, error)

    def send_events(self, subscription: int, events: bytes) -> None:
        self.send(m.Event(subscription, cbor.loads(events)))

    def send_items(self, reply: m.Message, items: Sequence[bytes]) -> None:
        self.send(reply)

    def send_grants(
        self, rid: int, index: int, session: bytes, grants: list[Any], waits_ms: list[int] | None = None
    ) -> None:
        self.send(m.ClaimReply(rid, index, grants, waits_ms))


def test_every_request_gets_a_response() -> None:
    rig = BrokerRig()
    with_group(rig)
    plain = Plain()
    requester: Requester = plain
    for rid, (kind, fields) in enumerate(REQUESTS.items()):
        # Every request starts with its rid.
        rig.broker.handle_request(requester, kind(rid, *fields))  # type: ignore[call-arg]
        rig.settle()
        answers = [message for message in plain.received if getattr(message, "rid", None) == rid]
        assert [message.TYPE for message in answers] == [kind.TYPE | 0x80], kind


def test_pushed_messages_are_delivered() -> None:
    rig = BrokerRig()
    plain = Plain()
    rig.broker.handle_request(plain, m.Subscribe(1))
    rig.broker.handle_request(plain, m.RegisterWorker(2, SESSION, "w", ["work"], ["default"]))
    rig.settle()
    rig.broker.handle_request(plain, m.ClaimTask(3, SESSION, 1, [], 1, 20_000))
    peer = rig.connect()
    peer.submit(task(1))
    peer.call(m.CancelTask, [task_id(1)], 5_000)
    assert {type(message) for message in plain.received} >= {m.Event, m.ClaimReply, m.CancelRunning}
