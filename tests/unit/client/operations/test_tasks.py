"""Cancelling a task by its unique key."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.client.fake_broker import FakeBroker
from tq import Client, Unique
from tq.errors import Unsupported, to_wire
from tq.protocol import messages as m


def test_cancel_by_key_names_the_release_that_an_older_broker_needs() -> None:
    def answer(request: Any) -> m.Message:
        return m.ErrorReply(request.rid, to_wire(Unsupported("unknown request", detail={"type": request.TYPE})))

    with FakeBroker(answer) as broker, Client(broker.address) as client, pytest.raises(Unsupported, match=r"0\.11\.0"):
        client.cancel(Unique("k"))
