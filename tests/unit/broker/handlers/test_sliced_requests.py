"""Tests for retries and purges by ID that need several log entries."""

import pytest

from tests.unit.broker.rig import BrokerRig, task, task_id
from tq import limits
from tq.model.enums import State
from tq.protocol import messages as m


@pytest.mark.parametrize(("request_class", "state"), [(m.PurgeTasks, State.CANCELLED), (m.RetryTasks, State.PENDING)])
def test_large_tasks_are_all_processed_once(request_class, state, monkeypatch):
    rig = BrokerRig()
    client = rig.connect()
    ids = [task_id(number) for number in range(1, 8)]
    client.submit(*[task(number, payload=bytes(10_000)) for number in range(1, 8)])
    client.call(m.CancelTask, ids, 0)
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 15_000)
    first_index = rig.broker.applied_index
    reply = client.call(request_class, b"o" * 16, ids, None)
    assert reply.index == first_index + 4
    assert reply.items == [[state, None]] * 7
    assert client.call(request_class, b"o" * 16, ids, None).items == reply.items
