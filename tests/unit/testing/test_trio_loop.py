"""Handlers on trio with the virtual clock."""

import random
import threading
from typing import Any

import pytest
import trio

from tests.unit.testing.handlers import CallLog, create_handlers
from tq import Context, Retry
from tq.errors import InternalError
from tq.testing import cluster, memory_broker
from tq.testing.loop_handoff import ceil_ms
from tq.worker.handlers import Handlers


def test_sleep_takes_no_real_time() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        broker.worker(create_handlers(call_log))
        started = broker.now
        submitted = broker.client.submit("nap", b"5000.5")
        assert broker.client.wait(submitted.id).result == b"5000.5"
        assert (broker.now - started).total_seconds() == pytest.approx(5000.5, abs=0.1)


def test_ceil_ms_is_the_first_millisecond_of_the_deadline() -> None:
    draw = random.Random(1)
    for _ in range(2_000):
        moment_s = (
            draw.randrange(10**7) / 1000 + draw.choice([0, 0.0004, 8, 0.1, 1e-9]) + draw.random() * draw.choice([0, 1])
        )
        at_ms = ceil_ms(moment_s)
        assert (at_ms - 1) / 1000 < moment_s <= at_ms / 1000, "or the loop would be woken again and again"


def test_concurrent_sleepers_wake_in_order() -> None:
    call_log = CallLog()
    with cluster(1) as nodes:
        nodes.worker(create_handlers(call_log), concurrency=10)
        for seconds in (3, 1, 2, 0.5, 0):
            nodes.client.submit("nap", str(seconds).encode())
        nodes.run_until_idle()
    assert [line[1] for line in call_log.entries if line[0] == "woke"] == [b"0", b"0.5", b"1", b"2", b"3"]


def together(seed: int) -> list[Any]:
    lines: list[Any] = []
    registry = Handlers()

    @registry.handler("crowd")
    async def crowd(payload: bytes, ctx: Context) -> None:
        async def one(number: int) -> None:
            await trio.sleep(1)
            lines.append(number)

        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(one, number)

    with memory_broker(seed=seed) as broker:
        broker.worker(registry)
        for _ in range(3):
            broker.client.submit("crowd")
        broker.run_until_idle()
    return lines


def test_timers_with_equal_deadlines_fire_in_the_order_in_which_they_were_set() -> None:
    for seed in (1, 2, 3):
        assert together(seed) == [*range(10)] * 3


def test_thread_work_is_awaited_in_real_time() -> None:
    gate = threading.Event()
    registry = Handlers()

    @registry.handler("work")
    async def work(payload: bytes, ctx: Context) -> bytes:
        with trio.move_on_after(60):
            await trio.to_thread.run_sync(gate.wait, 10)
            return b"done"
        return b"too late"

    with memory_broker() as broker:
        broker.worker(registry)
        submitted = broker.client.submit("work")
        threading.Timer(0.05, gate.set).start()
        assert broker.client.wait(submitted.id, 100).result == b"done"


def test_blocking_client_call_drives_the_simulation() -> None:
    registry = Handlers()

    @registry.handler("caller")
    async def caller(payload: bytes, ctx: Context) -> bytes:
        child = broker.client.submit("plain", b"x")  # Blocks this loop briefly.
        await trio.sleep(1)
        return broker.client.wait(child.id, 5).result or b""

    @registry.handler("plain")
    def plain(payload: bytes, ctx: Context) -> bytes:
        return payload * 2

    with memory_broker() as broker:
        broker.worker(registry)
        assert broker.client.wait(broker.client.submit("caller").id, 50).result == b"xx"


def test_shielded_handler_keeps_running() -> None:
    lines: list[str] = []
    registry = Handlers()

    @registry.handler("stubborn")
    async def stubborn(payload: bytes, ctx: Context) -> None:
        try:
            await trio.sleep(1_000)
        finally:
            with trio.CancelScope(shield=True):
                lines.append("cleaning up")
                await trio.sleep(1_000)
                lines.append("clean")

    with memory_broker() as broker:
        broker.worker(registry)
        submitted = broker.client.submit("stubborn", timeout=10, retry=Retry(max_attempts=1))
        assert broker.client.wait(submitted.id, 100).state == "dead"
        broker.advance(100)
        assert lines == ["cleaning up"]
        broker.advance(2_000)
        assert lines == ["cleaning up", "clean"]


def test_end_of_simulation_cancels_handlers() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        broker.worker(create_handlers(call_log))
        broker.client.submit("nap", b"1000")
        broker.advance(1)
    assert call_log.entries == [("nap", b"1000"), ("cancelled", b"1000")]
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("tq-testing")]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_crashed_loop_is_reported() -> None:
    registry = Handlers()

    @registry.handler("breaks")
    async def breaks(payload: bytes, ctx: Context) -> None:
        def crash() -> None:
            raise ZeroDivisionError

        trio.lowlevel.current_trio_token().run_sync_soon(crash)

    with pytest.raises(InternalError, match=r"event loop .* crashed"), memory_broker() as broker:  # noqa: PT012
        broker.worker(registry)
        broker.client.wait(broker.client.submit("breaks").id, 5)
