"""Tests of sending and receiving signals in tasks that run on the in-memory broker."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import attrs
import pytest
import trio
from structlog.testing import capture_logs

from tq import (
    App,
    Conflict,
    InvalidRequest,
    InvalidState,
    NotFound,
    NotInHandler,
    Unique,
    WaitTimeout,
    current,
    first,
    sleep,
    step,
)
from tq.client.operations.outbox import OutboxEntry, use_outbox
from tq.testing import MemoryBroker, crash_at_each_step, inline, memory_broker

app = App(runtime="trio")
HOUR = 3600


@attrs.frozen
class Payment:
    cents: int


number = app.signal("number", int)
payment = app.signal("payment", Payment)
stop = app.signal("stop")


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.use(app)
        yield broker


@step
def note(value: int) -> int:
    return value


def drain() -> list[int]:
    values = []
    with suppress(WaitTimeout):
        while True:
            values.append(number.receive(timeout=0))
    return values


@app.durable_task
def collect(count: int) -> list[int]:
    return [note(number.receive()) for _ in range(count)]


@app.durable_task
async def collect_on_trio(count: int) -> list[int]:
    return [await number.areceive() for _ in range(count)]


@app.durable_task(runtime="asyncio")
async def collect_concurrently(count: int) -> list[int]:
    return sorted(await asyncio.gather(*[number.areceive() for _ in range(count)]))


@app.durable_task
def pay() -> int:
    cents = payment.receive().cents
    stop.receive()
    return cents


@app.durable_task
def wait_an_hour() -> tuple[int | None, list[int]]:
    try:
        value = number.receive(timeout=HOUR)
    except WaitTimeout:
        value = None
    sleep(HOUR)
    return value, drain()


@app.durable_task(unique=lambda customer, seen=(): customer)
def account(customer: str, seen: tuple[int, ...] = ()) -> tuple[int, ...]:
    with suppress(WaitTimeout):
        account.continue_as_new(customer, (*seen, number.receive(timeout=HOUR)))
    return seen


@app.durable_task(unique="slow")
def returns_slowly() -> list[int]:
    values = drain()
    sleep(HOUR)
    return values


@app.durable_task
async def cancels_the_loser() -> list[int]:
    values = []

    async def race(signal: Any) -> None:
        value = await signal.areceive()
        values.extend([] if value is None else [value])
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(race, stop)
        nursery.start_soon(race, number)
    await sleep(HOUR)
    return [*values, await number.areceive(timeout=0)]


@app.durable_task
def races() -> tuple[list[Any], list[int]]:
    return [list(first(number, stop, HOUR)) for _ in range(2)], drain()


@app.durable_task
def sender() -> list[int]:
    receiver = collect.submit(3)
    for value in (1, 1):
        number.send(receiver, value)
    sleep(HOUR)
    number.send(receiver.id, 2)
    return receiver.result()


@step
def fail_once() -> None:
    if current().attempt == 1:
        raise ConnectionError


@app.durable_task
def retried() -> list[int]:
    values = [number.receive()]
    fail_once()
    return [*values, number.receive()]


@pytest.mark.parametrize("task", [collect, collect_on_trio, collect_concurrently])
def test_early_and_late_signals_are_received_once_and_in_order(broker: MemoryBroker, task: Any) -> None:
    handle = task.submit(4)
    number.send(handle, 1)
    number.send(handle.id, 2)
    broker.run(app)
    broker.advance(HOUR)
    assert handle.explain().facts["signals"] == ["number"]
    number.send(handle, 3)
    broker.advance(1)
    number.send(handle, 4)
    assert handle.result() == [1, 2, 3, 4]


@pytest.mark.parametrize("task", [collect, collect_on_trio, collect_concurrently])
def test_crash_neither_loses_nor_repeats_a_signal(task: Any) -> None:
    crash_at_each_step(task, 2, answers={number: [1, 2, 3]})


def test_retry_replays_the_signals_of_the_failed_attempt() -> None:
    with inline(app):
        handle = retried.submit()
        number.send(handle, 1)
        number.send(handle, 2)
        assert handle.result() == [1, 2]


@pytest.mark.parametrize(("sent_after", "expected"), [(HOUR - 60, (7, [])), (HOUR + 60, (None, [7]))])
def test_log_time_decides_a_timeout_even_without_workers(broker: MemoryBroker, sent_after: int, expected: Any) -> None:
    worker = broker.run(app)
    handle = wait_an_hour.submit()
    broker.advance(30)
    worker.stop()
    broker.advance(sent_after - 30)
    number.send(handle, 7)
    broker.advance(HOUR)
    broker.run(app)
    assert handle.result() == expected


def test_signal_of_the_wrong_type_pauses_the_task_until_it_is_skipped() -> None:
    with capture_logs() as logs, memory_broker() as broker:
        broker.run(app)
        handle = pay.submit()
        with pytest.raises(InvalidRequest):
            payment.send(handle, 5)  # type: ignore[arg-type]
        app.client.signal(handle.id, "payment", b'"five"', content_type="application/json")
        app.client.signal(handle.id, "payment", b"\xff")
        payment.send(handle, Payment(5))
        app.client.signal(handle.id, "stop", content_type="")
        for _ in range(2):
            broker.advance(HOUR)
            assert handle.status().divergence.recorded == "signal payment"
            broker.client.resolve(handle.id, "skip")
        assert handle.result(timeout=60) == 5
        assert "unread_signals" not in handle.explain().facts
    assert [line["signal"] for line in logs if "signal" in line] == ["payment"] * 2


def test_continue_as_new_keeps_unread_signals_and_idempotency_keys(broker: MemoryBroker) -> None:
    handles = {number.send_with_start(account.task("ana"), value, idempotency_key=str(value)) for value in (1, 2, 2)}
    broker.run(app)
    broker.advance(60)
    for value in (1, 3):
        handles.add(number.send(Unique("ana"), value, idempotency_key=str(value)))
    with pytest.raises(Conflict):
        number.send(Unique("ana"), 4, idempotency_key="3")
    (handle,) = handles
    assert account.handle(handle.id).result() == (1, 2, 3)
    with pytest.raises(NotFound):
        number.send(Unique("ana"), 5)
    with pytest.raises(InvalidState):
        number.send(handle, 5)


def test_signal_with_start_is_not_lost_to_a_task_that_is_finishing(broker: MemoryBroker) -> None:
    broker.run(app)
    old = number.send_with_start(returns_slowly.task(), 1)
    broker.advance(60)
    assert number.send_with_start(returns_slowly.task(), 2) == old
    assert old.result() == [1]
    assert returns_slowly.submit().result() == [2]


def test_cancelled_receive_consumes_nothing(broker: MemoryBroker) -> None:
    handle = cancels_the_loser.submit()
    stop.send(handle, None)
    number.send(handle, 1)
    broker.run(app)
    assert handle.result() == [1]


def test_first_takes_the_earliest_signal_and_leaves_the_losers(broker: MemoryBroker) -> None:
    handle = races.submit()
    stop.send(handle, None)
    broker.advance(1)
    number.send(handle, 1)
    number.send(handle, 2)
    broker.run(app)
    assert handle.result() == ([[1, None], [0, 1]], [2])


@pytest.mark.slow
def test_task_sends_each_signal_once_across_replays() -> None:
    with inline(app):
        assert sender.submit().result() == [1, 1, 2]
    crash_at_each_step(sender)


def test_misuse_is_reported() -> None:
    with pytest.raises(NotInHandler):
        number.receive()
    with inline(app):
        for call in (collect.task(1), pay.task().then(collect)):
            with pytest.raises(InvalidRequest):
                number.send_with_start(call, 1)


def test_signal_is_rejected_inside_an_outbox_transaction(broker: MemoryBroker) -> None:
    class Outbox:
        def write(self, entries: list[OutboxEntry]) -> None: ...

    handle = collect.submit(1)
    for send in (lambda: number.send(handle, 1), lambda: broker.client.signal(handle.id, "number", b"1")):
        with use_outbox(Outbox()), pytest.raises(InvalidState):
            send()
    assert "unread_signals" not in broker.client.explain(handle.id).facts
