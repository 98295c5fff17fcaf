"""Handlers on asyncio with the virtual clock."""

import asyncio
import threading

import pytest

from tests.unit.testing.handlers import CallLog, create_handlers
from tq import Context
from tq.testing import cluster, loop_handoff, memory_broker
from tq.worker.handlers import Handlers


def test_sleep_takes_no_real_time() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        broker.worker(create_handlers(call_log))
        started = broker.now
        submitted = broker.client.submit("doze", b"5000.5")
        assert broker.client.wait(submitted.id).result == b"5000.5"
        assert (broker.now - started).total_seconds() == pytest.approx(5000.5, abs=0.1)


def test_concurrent_sleepers_wake_in_order() -> None:
    call_log = CallLog()
    with cluster(1) as nodes:
        nodes.worker(create_handlers(call_log), concurrency=10)
        for seconds in (3, 1, 2, 0.5, 0):
            nodes.client.submit("doze", str(seconds).encode())
        nodes.run_until_idle()
    assert [line[1] for line in call_log.entries if line[0] == "woke"] == [b"0", b"0.5", b"1", b"2", b"3"]


def test_asyncio_timeouts_use_virtual_time() -> None:
    registry = Handlers()

    @registry.handler("waits", executor="asyncio")
    async def waits(payload: bytes, ctx: Context) -> bytes:
        try:
            async with asyncio.timeout(3_600):
                await asyncio.Event().wait()
        except TimeoutError:
            return b"an hour later"
        return b""

    with memory_broker() as broker:
        broker.worker(registry)
        assert broker.client.wait(broker.client.submit("waits").id).result == b"an hour later"


def test_thread_work_is_awaited_in_real_time() -> None:
    gate = threading.Event()
    registry = Handlers()

    @registry.handler("work", executor="asyncio")
    async def work(payload: bytes, ctx: Context) -> bytes:
        async with asyncio.timeout(60):
            await asyncio.to_thread(gate.wait, 10)
        return b"done"

    with memory_broker() as broker:
        broker.worker(registry)
        submitted = broker.client.submit("work")
        threading.Timer(0.05, gate.set).start()
        assert broker.client.wait(submitted.id, 100).result == b"done"


def test_executor_threads_exit_with_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Joining them counts as external work, so it does not use up the loop's turns."""
    monkeypatch.setattr(loop_handoff, "CLOSE_TURNS_MAX", 2)
    registry = Handlers()

    @registry.handler("works", executor="asyncio")
    async def works(payload: bytes, ctx: Context) -> None:
        await asyncio.to_thread(threading.get_ident)

    with memory_broker() as broker:
        broker.worker(registry)
        broker.client.wait(broker.client.submit("works").id, 5)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith(("tq-testing", "asyncio"))]


def test_socket_io_is_awaited_in_real_time() -> None:
    registry = Handlers()

    @registry.handler("talk", executor="asyncio")
    async def talk(payload: bytes, ctx: Context) -> bytes:
        async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(await reader.readline())
            await writer.drain()
            writer.close()

        server = await asyncio.start_server(echo, "127.0.0.1", 0)
        async with server, asyncio.timeout(60):
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(b"hello\n")
            line = await reader.readline()
            writer.close()
            await writer.wait_closed()
        return line

    with memory_broker() as broker:
        broker.worker(registry)
        assert broker.client.wait(broker.client.submit("talk").id, 100).result == b"hello\n"


def test_end_of_simulation_cancels_handlers() -> None:
    call_log = CallLog()
    with memory_broker() as broker:
        broker.worker(create_handlers(call_log))
        broker.client.submit("doze", b"1000")
        broker.advance(1)
    assert call_log.entries == [("doze", b"1000"), ("cancelled", b"1000")]
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("tq-testing")]
