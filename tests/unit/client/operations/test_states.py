"""Reading the states of many tasks, in one request if the broker supports it."""

from typing import Any

from tests.unit.client.fake_broker import FakeBroker
from tq import Client
from tq.protocol import messages as m

IDS = [bytes([number]) * 16 for number in range(1, 4)]


def test_states_uses_one_request_per_thousand_ids() -> None:
    def answer(request: Any) -> m.Message:
        return m.StatesReply(request.rid, 1, ["running"] * len(request.ids))

    with FakeBroker(answer) as broker, Client(broker.address) as client:
        assert client.states([number.to_bytes(16, "big") for number in range(1_001)]) == ["running"] * 1_001
        assert [len(request.ids) for request in broker.requests] == [1_000, 1]
