"""Ranked key-value writes on clusters that do not support ranks yet."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.client.fake_broker import FakeBroker
from tq import Client
from tq.errors import InvalidRequest, Unsupported, to_wire
from tq.protocol import messages as m


def test_ranks_are_dropped_for_an_older_cluster() -> None:
    requests: list[m.UpdateKeyValues] = []

    def answer(request: Any) -> m.Message:
        requests.append(request)
        if request.ranks is not None:
            return m.ErrorReply(request.rid, to_wire(Unsupported("CHANGE_NOTES has 3 fields: this broker knows 2")))
        return m.UpdateKeyValuesReply(request.rid, 1, [0, 1])

    with FakeBroker(answer) as broker, Client(broker.address) as client:
        assert client.update_key_values([("set", "a", b"x", 60, 3), ("remove", "b", None, 0)]) == [0, 1]
        assert [request.ranks for request in requests] == [[3, None], None]
        assert requests[0].items == requests[1].items == [[0, "a", b"x", 60_000], [1, "b", None, 0]]
        with pytest.raises(InvalidRequest, match="rank"):
            client.update_key_values([("remove", "b", None, 0, 3)])  # type: ignore[list-item]
