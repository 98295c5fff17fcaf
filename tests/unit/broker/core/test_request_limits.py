"""Tests for request size limits and command size estimates."""

import pytest

from tests.unit.broker.rig import SESSION, BrokerRig, connect_with_task, task, task_id
from tq import limits
from tq.broker.core.request_limits import check_batch_bytes, check_range, text_bytes
from tq.errors import InvalidRequest, PayloadTooLarge
from tq.protocol import messages as m


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def test_range_includes_both_ends():
    for value in (2, 5):
        check_range("n", value, 2, 5)
    for value in (1, 6):
        with pytest.raises(InvalidRequest) as refused:
            check_range("n", value, 2, 5)
        assert refused.value.detail["field"] == "n"
    check_batch_bytes("items", limits.BATCH_BYTES_MAX, "results")
    with pytest.raises(PayloadTooLarge, match=r"^the results ") as refused:
        check_batch_bytes("items", limits.BATCH_BYTES_MAX + 1, "results")
    assert refused.value.detail == {
        "field": "items",
        "value": limits.BATCH_BYTES_MAX + 1,
        "bound": limits.BATCH_BYTES_MAX,
    }
    assert text_bytes(["ab", "\u4e2d"]) == 4 + 5


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (m.CancelTask, ([], 0)),
        (m.CancelTask, ([task_id(1)], limits.DAY_MS + 1)),
        (m.RegisterWorker, (SESSION, "w", [], ["default"])),
        (m.RegisterWorker, (SESSION, "w", ["work"], [])),
        (m.TaskResult, (SESSION, [])),
        (m.RetryTasks, (b"o" * 16, [])),
        (m.RetryTasks, (b"o" * 16, None, None)),
        (m.RetryTasks, (b"o" * 16, [task_id(1)], {"state": "dead"})),
        (m.PurgeTasks, (b"o" * 16, None, None)),
        (m.PurgeTasks, (b"o" * 16, [task_id(1)], {"state": "dead"})),
        (m.PurgeTasks, (b"o" * 16, None, {"colour": "red"})),
        (m.ListTasks, ({"state": "sleeping"}, 10)),
        (m.ListTasks, ({}, 10, b"not a cursor")),
        (m.Subscribe, (None, [-1, 0])),
    ],
)
def test_out_of_range_error_names_the_field(rig, kind, fields):
    peer = connect_with_task(rig)
    with pytest.raises(InvalidRequest) as refused:
        peer.call(kind, *fields)
    assert refused.value.detail["field"]
    assert peer.call(m.Ping).index, "the connection stays open"


def test_batch_size_is_limited(rig):
    peer = connect_with_task(rig)
    with pytest.raises(InvalidRequest):
        peer.call(m.SubmitTask, [], False)
    with pytest.raises(InvalidRequest):
        peer.call(m.SubmitTask, [task(number) for number in range(1_001)])
    big = [task(number, payload=bytes(limits.BATCH_BYTES_MAX // 2)) for number in range(3)]
    with pytest.raises(PayloadTooLarge) as refused:
        peer.call(m.SubmitTask, [*big[:2], task(5, payload=bytes(1_000))])
    assert refused.value.detail["bound"] == limits.BATCH_BYTES_MAX
    assert not refused.value.retryable


@pytest.mark.parametrize("outcome", [0, 1], ids=["results", "errors"])
def test_result_bytes_are_limited(rig, outcome):
    peer = connect_with_task(rig)
    session = peer.register()
    half = limits.BATCH_BYTES_MAX // 2 + 1
    body = ["text/plain", bytes(half)] if outcome == 0 else [["E", "x" * half, ""], False, None]
    with pytest.raises(PayloadTooLarge):
        peer.report(session, *[[task_id(1), 1, outcome, body]] * 2)


def test_checkpoint_bytes_are_limited(rig):
    peer = connect_with_task(rig)
    data = bytes(limits.CHECKPOINT_BYTES_MAX)
    n = limits.BATCH_BYTES_MAX // limits.CHECKPOINT_BYTES_MAX
    assert len(peer.call(m.Checkpoint, SESSION, [[task_id(1), 1, number, data] for number in range(n)]).items) == n
    with pytest.raises(PayloadTooLarge):
        peer.call(m.Checkpoint, SESSION, [[task_id(1), 1, number, data] for number in range(n + 1)])


def test_strings_count_towards_command_size():
    """The proposer's limits and batching depend on the size in bytes of everything in a command."""
    rig = BrokerRig(has_late_sync=True)
    peer = rig.connect()
    peer.ask(m.SubmitTask, [task(1)])
    rig.settle()

    def weight(kind, *fields):
        """Return how many bytes a request adds to the proposer's queue."""
        before = rig.broker.leadership.proposer.statistics().queued_bytes
        peer.ask(kind, *fields)
        rig.settle()
        return rig.broker.leadership.proposer.statistics().queued_bytes - before

    wide = "\u4e2d" * 1_000
    assert 6_000 < weight(m.TaskResult, SESSION, [[task_id(1), 1, 1, [["E", wide, wide], False, None]]]) < 6_200
    assert 3_000 < weight(m.RegisterWorker, SESSION, "w", ["\u4e2d" * 100] * 10, ["default"]) < 3_200
    assert 3_000 < weight(m.Checkpoint, SESSION, [[task_id(1), 1, 1, bytes(3_000)]]) < 3_200
    assert 3_000 < weight(m.SetQueue, b"q" * 16, "mail", {"paused": True, "reason": wide}, "ana") < 3_600


def test_many_large_errors_do_not_stop_the_node(monkeypatch):
    """Each is within its limit, but together they exceed one entry."""
    monkeypatch.setattr(limits, "ENTRY_BYTES_MAX", 100_000)
    rig = BrokerRig(has_late_sync=True)
    peers = [rig.connect() for _ in range(8)]
    rids = []
    for peer in peers:
        failure = [["E", "\u4e2d" * 10_000, ""], False, None]
        rids.append(peer.ask(m.TaskResult, SESSION, [[task_id(1), 1, 1, failure]]))
    for _ in range(12):
        rig.settle()
        rig.finish_sync()
    assert [peer.reply(rid).items for peer, rid in zip(peers, rids, strict=True)] == [[[2, None]]] * 8


def test_many_queue_names_do_not_stop_the_node(rig, monkeypatch):
    monkeypatch.setattr(limits, "ENTRY_BYTES_MAX", 200_000)
    peer = connect_with_task(rig)
    session = peer.register()
    queues = tuple("\U0001f600" * 124 + f"{number:04}" for number in range(100))
    peer.submit(task(2, queue=queues[0]))
    rids = [peer.send_claim(session, number, 1, 0, queues) for number in range(20)]
    rig.settle()
    assert all(rid in peer.answers for rid in rids)
