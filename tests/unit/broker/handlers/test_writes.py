"""Tests for the client write handlers."""

import pytest

from tests.unit.broker.rig import BrokerRig, fail, task, task_id
from tq import limits
from tq.errors import Backpressure, InvalidRequest, PayloadTooLarge, Unsupported, from_wire
from tq.model import cbor
from tq.model.enums import State, SubmitOutcome
from tq.protocol import messages as m


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def test_writes_respond_with_the_index_of_their_entry(rig):
    peer = rig.connect()
    before = peer.call(m.Ping).index
    reply = peer.submit(task(1))
    assert reply.index == before + 1
    assert peer.call(m.GetTask, task_id(1)).index >= reply.index
    assert peer.call(m.CancelTask, [task_id(1)], 0).index == reply.index + 1


def test_repeated_request_gets_the_same_response(rig):
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1))
    assert peer.submit(task(1)).items[0][0] == 1
    assert peer.submit(task(1, payload=b"other")).items[0][0] == 2
    (grant,) = peer.claim(session, 1)
    peer.report(session, fail(grant, permanent=True))
    first = peer.call(m.RetryTasks, b"o" * 16, [task_id(1)])
    again = peer.call(m.RetryTasks, b"o" * 16, [task_id(1)])
    assert first.items == again.items == [[2, None]]


def test_duplicate_requests_in_one_entry():
    rig = BrokerRig(has_late_sync=True)
    peer, other = rig.connect(), rig.connect()
    warm = peer.ask(m.SubmitTask, [task(9)])
    rig.settle()
    rids = [(p, p.ask(m.SubmitTask, [task(1)])) for p in (peer, other)]
    conflict = other.ask(m.SubmitTask, [task(1, payload=b"other")])
    for _ in range(3):
        rig.settle()
        rig.finish_sync()
    assert peer.reply(warm)
    assert [p.reply(rid).items for p, rid in rids] == [[0], [[1, 2, task_id(1), None]]]
    assert other.reply(conflict).items[0][0] == 2


def test_proposer_is_limited_in_bytes(monkeypatch):
    rig = BrokerRig(has_late_sync=True)
    peer = rig.connect()
    monkeypatch.setattr(limits, "PROPOSER_QUEUE_BYTES_MAX", 10_000)
    peer.ask(m.SubmitTask, [task(1)])
    rig.settle()
    rids = [peer.ask(m.SubmitTask, [task(number, payload=bytes(4_000))]) for number in range(2, 6)]
    rig.settle()
    refused = [rid for rid in rids if rid in peer.answers]
    assert refused == rids[2:]
    assert all(isinstance(peer.error(rid), Backpressure) for rid in refused)


# ---- queues -----------------------------------------------------------------------------------------------


def test_queue_settings_are_stored_and_reported(rig):
    peer = rig.connect()
    changes = {"paused": True, "reason": "deploy", "retry": [1, 0, 1_000, 0, 0]}
    reply = peer.call(m.SetQueue, b"a" * 16, "mail", changes, "ana")
    assert reply.settings["retry"] == [1, 0, 1_000, 0, 0]
    assert reply.settings["paused"]["by"] == "ana"
    again = peer.call(m.SetQueue, b"a" * 16, "mail", {"max_length": 5}, "ben")
    assert again.settings == reply.settings
    assert again.index > reply.index
    for _ in range(2):
        (row,) = rig.connect().call(m.Queues).queues
        assert (row["name"], row["settings"]) == ("mail", reply.settings)
        rig.restart()


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"rate": "often"}, InvalidRequest),
        ({"colour": None}, Unsupported),
        ({"max_length": -1}, InvalidRequest),
        ({"retry": []}, InvalidRequest),
    ],
)
def test_invalid_queue_settings_are_rejected_by_name(rig, changes, error):
    peer = rig.connect()
    with pytest.raises(error) as refused:
        peer.call(m.SetQueue, b"a" * 16, "mail", changes, "ana")
    assert refused.value.detail["field"] == next(iter(changes))
    assert peer.call(m.Queues).queues == []


def test_full_queue_rejects_new_tasks(rig):
    peer = rig.connect()
    peer.call(m.SetQueue, b"a" * 16, "default", {"max_length": 1}, "ana")
    assert peer.submit(task(1)).items == [0]
    one, two = peer.submit(task(1), task(2)).items
    assert (one[0], two[0], two[3][0]) == (1, 3, "QUEUE_FULL")


def test_oversized_payload_is_rejected_before_it_is_logged(rig):
    """The state machine would reject it too, but only after it was synced and replicated."""
    peer = rig.connect()
    large = task(1, payload=bytes(limits.PAYLOAD_BYTES_MAX + 1))
    index = rig.node.last_index
    ((outcome, state, id, error),) = peer.submit(large).items
    assert (outcome, state, id) == (SubmitOutcome.TOO_LARGE, None, None)
    assert from_wire(error).detail["bound"] == limits.PAYLOAD_BYTES_MAX
    assert [item[0] for item in peer.submit(large, task(2), atomic=True).items] == [4, SubmitOutcome.NOT_DONE]
    assert rig.node.last_index == index
    items = peer.submit(task(3), large, task(3, payload=b"other"), task(4)).items
    assert [item and item[0] for item in items] == [0, SubmitOutcome.TOO_LARGE, SubmitOutcome.CONFLICT, 0]
    assert rig.broker.node.statistics().journal_bytes < limits.PAYLOAD_BYTES_MAX
    at_the_bound = task(5, payload=bytes(limits.PAYLOAD_BYTES_MAX))
    assert peer.submit(at_the_bound).items == [0]


def test_tasks_with_too_many_values_are_rejected_before_parsing():
    """Parsing would block every node for seconds. A payload is bytes, and counts as one value."""
    peer = BrokerRig().connect()
    malformed = cbor.dumps([task_id(1), "work", b"", "default", 150, {7: [[]] * 300_000}])
    with pytest.raises(PayloadTooLarge, match="more than 200,000 tags"):
        peer.submit(malformed)
    assert peer.submit(*[task(n, payload=bytes(1_000)) for n in range(1_000)]).items == [0] * 1_000


# ---- Sliced requests ----
# Tests for retries and purges by ID that need several log entries.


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
