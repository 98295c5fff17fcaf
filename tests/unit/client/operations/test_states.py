"""Reading the states of many tasks, in one request if the broker supports it."""

from __future__ import annotations

from typing import Any

from tests.unit.client.fake_broker import FakeBroker
from tq import Client
from tq.errors import NotFound, Unsupported, to_wire
from tq.protocol import messages as m

IDS = [bytes([number]) * 16 for number in range(1, 4)]


def test_states_uses_one_request_per_thousand_ids() -> None:
    def answer(request: Any) -> m.Message:
        return m.StatesReply(request.rid, 1, ["running"] * len(request.ids))

    with FakeBroker(answer) as broker, Client(broker.address) as client:
        assert client.states([number.to_bytes(16, "big") for number in range(1_001)]) == ["running"] * 1_001
        assert [len(request.ids) for request in broker.requests] == [1_000, 1]


def test_states_falls_back_to_one_request_per_task() -> None:
    def answer(request: Any) -> m.Message:
        if isinstance(request, m.GetStates):
            return m.ErrorReply(request.rid, to_wire(Unsupported("request type 0x3d is not known")))
        if request.id == IDS[1]:
            return m.ErrorReply(request.rid, to_wire(NotFound("there is no such task")))
        task = {"id": request.id, "type": "t", "queue": "q", "priority": 1, "state": "dead"}
        return m.GetReply(request.rid, 1, task)

    with FakeBroker(answer) as broker, Client(broker.address) as client:
        assert client.states(IDS) == ["dead", None, "dead"]
