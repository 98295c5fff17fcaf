"""Tests of the SIGNAL command and the mailbox."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.errors import Conflict, InvalidRequest, InvalidState, NotFound, QueueFull
from tq.model import signal_record
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import UNIQUE_PENDING, UNIQUE_RUNNING, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.durable import mailbox
from tq.store.tables import Table

KEY = ("customer-1", UNIQUE_RUNNING)


@pytest.fixture
def d() -> Driver:
    driver = Driver()
    driver.open_session(types=("echo", *Feature))
    return driver


def send(d: Driver, to: bytes | str, data: bytes = b"1", name: str = "pay", key: bytes = b"", queue: str = "") -> Any:
    return d.execute(c.Signal(key or d.new_operation_id(), to, name, "text/plain", data, queue))


def spec(n: int, **fields: Any) -> bytes:
    return encode(Spec(id_of(n), "echo", b"", **{"unique": KEY, **fields}))


def unread(d: Driver, n: int, name: str = "pay") -> list[bytes]:
    values, after = [], 0
    while (message := mailbox.peek(d.txn, id_of(n), name, after)) is not None:
        values.append(message.data)
        after = message.number
    return values


def receive(d: Driver, id: bytes, fence: int, row: int, number: int) -> Any:
    record = signal_record.encode(b"k", "pay", 0, "", b"", "pay", number)
    return d.execute(c.StepsAppend([[id, fence, row, record, None, False]]))[1][0]


def test_signal_stays_until_the_current_attempt_records_it(d: Driver) -> None:
    d.submit(1)
    for data, name in ((b"a", "pay"), (b"b", "stop"), (b"c", "pay")):
        assert send(d, id_of(1), data, name) == [id_of(1), True, False]
    ((id, fence),) = d.claim()
    assert receive(d, id, fence - 1, 0, 1) != 0
    assert unread(d, 1) == [b"a", b"c"]
    assert receive(d, id, fence, 0, 1) == 0
    assert (unread(d, 1), unread(d, 1, "stop")) == ([b"c"], [b"b"])


def test_signal_wakes_only_a_task_that_waits_for_its_name(d: Driver) -> None:
    d.submit(1)
    d.report(*d.claim()[0], Outcome.WAIT, [[], None, True, [], ["pay"]])
    send(d, id_of(1), name="stop")
    assert d.state(1) == "waiting"
    send(d, id_of(1))
    assert d.state(1) == "pending"


def test_signal_that_overtakes_the_suspension_still_wakes_the_task(d: Driver) -> None:
    d.submit(1)
    ((id, fence),) = d.claim()
    send(d, id)
    d.report(id, fence, Outcome.WAIT, [[], None, True, [], ["pay"]])
    assert d.state(1) == "pending"


def test_signal_is_rejected_without_an_unfinished_receiver(d: Driver) -> None:
    d.submit(1, unique=KEY)
    assert isinstance(send(d, KEY[0], queue="other"), Conflict)
    d.complete(*d.claim()[0])
    d.submit(2, promise=True)
    errors = [send(d, to) for to in (id_of(1), id_of(2), id_of(3), KEY[0], spec(4, unique=None), b"garbage")]
    assert list(map(type, errors)) == [InvalidState, InvalidState, NotFound, NotFound, InvalidRequest, InvalidRequest]
    assert isinstance(send(d, spec(4, unique=(KEY[0], UNIQUE_PENDING))), InvalidRequest)
    assert isinstance(send(d, spec(1)), Conflict)


def test_repeated_signal_with_start_does_nothing_even_after_the_task_finished(d: Driver) -> None:
    key = d.new_operation_id()
    assert send(d, spec(1), key=key) == [id_of(1), True, True]
    assert send(d, spec(2), b"2") == [id_of(1), True, False]
    assert send(d, KEY[0], key=key) == [id_of(1), False, True]
    assert unread(d, 1) == [b"1", b"2"]
    d.execute(c.Cancel([id_of(1)], 0))
    assert send(d, spec(3), key=key) == [id_of(1), False, True]
    assert isinstance(send(d, spec(3), b"other", key=key), Conflict)
    assert d.claim() == []


def test_completion_restarts_the_task_for_unread_signals_with_start(d: Driver) -> None:
    send(d, spec(1), b"first")
    ((id, fence),) = d.claim()
    send(d, spec(2), b"a")
    send(d, id, b"by ID")
    send(d, spec(3), b"b")
    d.complete(id, fence)
    assert (unread(d, 1), unread(d, 2)) == ([b"first", b"by ID"], [b"a", b"b"])
    d.complete(*d.claim()[0])
    assert (unread(d, 2), unread(d, 3)) == ([b"a"], [b"b"])
    d.complete(*d.claim()[0])
    assert d.claim() == []


@pytest.mark.parametrize("limit", ["MAILBOX_SIGNALS_MAX", "MAILBOX_BYTES_MAX"])
def test_full_mailbox_rejects_signals_until_one_is_received(
    d: Driver, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(limits, limit, 2)
    d.submit(1)
    key = d.new_operation_id()
    *_, rejection = send(d, id_of(1)), send(d, id_of(1)), send(d, id_of(1), key=key)
    assert isinstance(rejection, QueueFull)
    receive(d, *d.claim()[0], 0, 1)
    assert send(d, id_of(1), key=key) == [id_of(1), True, False]


def test_mailbox_survives_a_retry_and_is_purged_with_its_task(d: Driver) -> None:
    d.submit(1)
    send(d, id_of(1))
    d.fail(*d.claim()[0], permanent=True)
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert unread(d, 1) == [b"1"]
    d.complete(*d.claim()[0])
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert d.txn.count(Table.KEYS) == 0


def test_rejected_signal_does_not_start_its_task(d: Driver) -> None:
    """The leader saw a holder of the key in another queue, which finished before the command was applied."""
    assert isinstance(send(d, spec(1), queue="other"), Conflict)
    assert d.txn.count(Table.TASKS) == 0


@pytest.mark.parametrize(("queue", "is_forwarded"), [("default", True), ("other", False)])
def test_unread_signal_with_start_moves_to_the_next_holder_of_the_key(
    d: Driver, queue: str, is_forwarded: bool
) -> None:
    d.execute(c.Submit([spec(1, unique=(KEY[0], UNIQUE_PENDING))]))
    send(d, spec(2), b"early")
    ((id, fence),) = d.claim()  # This releases the key.
    send(d, spec(3, queue=queue), b"late")
    d.report(id, fence, Outcome.COMPLETE, ["text/plain", b""])
    assert (unread(d, 1), unread(d, 3)) == (([], [b"late", b"early"]) if is_forwarded else ([b"early"], [b"late"]))


def test_holder_of_a_timed_key_forwards_its_unread_signals_with_start(d: Driver) -> None:
    d.execute(c.Submit([spec(1, unique_ms=1_000)]))
    send(d, spec(2), b"early")
    ((id, fence),) = d.claim()
    d.now_ms += 1_000
    d.report(id, fence, Outcome.COMPLETE, ["text/plain", b""])
    assert (unread(d, 1), unread(d, 2)) == ([], [b"early"])


@pytest.mark.parametrize("obstacle", ["full mailbox", "taken ID"])
def test_signal_that_cannot_be_forwarded_stays_in_its_mailbox(
    d: Driver, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    monkeypatch.setattr(limits, "MAILBOX_SIGNALS_MAX", 1)
    d.execute(c.Submit([spec(1, unique=(KEY[0], UNIQUE_PENDING))]))
    send(d, spec(2), b"early")
    ((id, fence),) = d.claim()  # This releases the key.
    if obstacle == "full mailbox":
        send(d, spec(3), b"late")
    else:
        d.submit(2)
    d.complete(id, fence)
    assert (d.state(1), unread(d, 1)) == ("completed", [b"early"])
