"""The retransmit queue: batching, ordering and rejected items."""

from itertools import count

import pytest

from tq import limits
from tq.model.enums import COMPLETE, RELEASE
from tq.protocol.codec import encode
from tq.protocol.messages import TaskResult
from tq.protocol.outcomes import OutcomeItem, build_failure, estimate_size
from tq.worker.session.retransmit import IN_FLIGHT_MAX, RetransmitQueue

Sent = tuple[int, list[OutcomeItem]]


def item(number: int, result: bytes = b"") -> OutcomeItem:
    return [number.to_bytes(16, "big"), number, COMPLETE, ["", result]]


def fences(sent: list[Sent]) -> list[list[int]]:
    return [[item[1] for item in items] for _rid, items in sent]


class Outcomes(RetransmitQueue[OutcomeItem]):
    def __init__(self) -> None:
        super().__init__(estimate_size, limits.BATCH_TASKS_MAX)
        self.rids = count(1)

    def sent(self, now_ms: int = 0) -> list[Sent]:
        return list(self.take_batches(lambda: next(self.rids), now_ms))


@pytest.fixture
def outbox() -> Outcomes:
    return Outcomes()


def test_unsent_items_are_batched_in_order(outbox: Outcomes) -> None:
    for number in range(3):
        outbox.add(item(number))
    ((rid, items),) = outbox.sent()
    assert items == [item(0), item(1), item(2)]
    assert (len(outbox), outbox.has_unsent, outbox.has_in_flight) == (3, False, True)
    assert rid in outbox
    assert outbox.acknowledge(rid) == items
    assert len(outbox) == 0
    assert outbox.acknowledge(rid) == []


def test_requests_in_flight_are_limited(outbox: Outcomes) -> None:
    sent = []
    for number in range(IN_FLIGHT_MAX + 3):
        outbox.add(item(number))
        sent += outbox.sent()
    assert fences(sent) == [[n] for n in range(IN_FLIGHT_MAX)]
    outbox.acknowledge(sent[0][0])
    assert fences(outbox.sent()) == [[IN_FLIGHT_MAX, IN_FLIGHT_MAX + 1, IN_FLIGHT_MAX + 2]]


def test_requeued_items_are_sent_first_in_order(outbox: Outcomes) -> None:
    sent = []
    for number in range(3):
        outbox.add(item(number))
        sent += outbox.sent()
    outbox.add(item(3))
    outbox.requeue(sent[0][0])
    outbox.on_disconnected()
    assert fences(outbox.sent()) == [[1, 2, 0, 3]]
    assert not any(rid in outbox for rid, _items in sent)


def test_rejected_item_is_isolated_and_dropped(outbox: Outcomes) -> None:
    for number in range(3):
        outbox.add(item(number))
    ((rid, _items),) = outbox.sent()
    assert outbox.on_rejected(rid, 0, 50, 1) is None
    singles = outbox.sent()
    assert fences(singles) == [[0], [1], [2]]
    assert outbox.on_rejected(singles[1][0], 0, 50, 1) == item(1)
    for number in (4, 5):
        outbox.add(item(number))
    assert fences(outbox.sent()) == [[4, 5]]


def test_repeatedly_rejected_item_backs_off_without_blocking_others(outbox: Outcomes) -> None:
    outbox.add(item(0, b"large"))
    now_ms, waits = 0, []
    for number in range(1, 10):
        ((rid, _items),) = outbox.sent(now_ms)
        assert outbox.on_rejected(rid, now_ms, 100, 10) is None
        assert outbox.rejected_bytes > len(b"large")
        outbox.add(item(number))
        ((other, _items),) = sent = outbox.sent(now_ms)
        assert fences(sent) == [[number]]
        outbox.acknowledge(other)
        due_ms = outbox.wake_ms()
        assert due_ms is not None
        assert outbox.sent(due_ms - 1) == []
        waits.append(due_ms - now_ms)
        now_ms = due_ms
    assert waits == [100, 200, 400, 800, 1_600, 3_200, 3_200, 3_200, 3_200]
    ((rid, _items),) = outbox.sent(now_ms)
    outbox.on_disconnected()  # This does not reset its tries.
    ((rid, _items),) = outbox.sent(now_ms)
    assert outbox.on_rejected(rid, now_ms, 100, 10) == item(0, b"large")
    assert (len(outbox), outbox.wake_ms()) == (0, None)


def test_obsolete_items_can_be_dropped(outbox: Outcomes) -> None:
    outbox.add(item(0))
    outbox.on_rejected(outbox.sent()[0][0], 0, 50, 2)
    outbox.add(item(1))
    assert outbox.drop_rejected(lambda item: True) == [item(0)]
    assert outbox.drop(lambda item: True) == [item(1)]
    assert not outbox.has_unsent


def test_messages_stay_within_the_size_limits(outbox: Outcomes) -> None:
    for number in range(2 * limits.BATCH_TASKS_MAX):
        outbox.add([bytes(16), number, RELEASE, None])
    for number in range(3):
        outbox.add(item(number, b"x" * limits.RESULT_BYTES_MAX))
    for number in range(300):
        outcome, body = build_failure("E" * 128, "m" * 4_000, "t" * limits.ERROR_TEXT_BYTES_MAX)
        outbox.add([bytes(16), number, outcome, body])
    sent = []
    while outbox.has_unsent:
        for rid, items in outbox.sent():
            sent.append(items)
            outbox.acknowledge(rid)
    assert sum(map(len, sent)) == 2 * limits.BATCH_TASKS_MAX + 303
    assert max(map(len, sent)) == limits.BATCH_TASKS_MAX
    assert (
        max(len(encode(TaskResult(1, bytes(16), items))) for items in sent) < limits.BATCH_BYTES_MAX + 64 * limits.KIB
    )
