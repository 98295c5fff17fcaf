"""Tests for the order in which the steps of TLS handshakes run."""

from __future__ import annotations

import threading
from functools import partial

import pytest
import trio
import trio.testing

from tq.raft.transport.handshake_threads import HandshakeThreads

WAIT_S = 30


async def start(nursery: trio.Nursery, threads: HandshakeThreads, step, *, has_started: bool = False) -> None:
    nursery.start_soon(partial(threads.run, step, has_started=has_started))
    await trio.testing.wait_all_tasks_blocked()


async def occupy(nursery: trio.Nursery, threads: HandshakeThreads) -> threading.Event:
    """Keep the only thread busy until the returned event is set."""
    gate = threading.Event()
    await start(nursery, threads, partial(gate.wait, WAIT_S), has_started=True)
    return gate


async def test_started_handshakes_go_first_and_then_the_newest() -> None:
    threads, order = HandshakeThreads(1), []
    async with trio.open_nursery() as nursery:
        gate = await occupy(nursery, threads)
        for name in ("new 1", "started 1", "new 2", "started 2", "new 3"):
            await start(nursery, threads, partial(order.append, name), has_started=name.startswith("started"))
        gate.set()
    assert order == ["started 1", "started 2", "new 3", "new 2", "new 1"]


async def test_steps_do_not_wait_for_a_busy_event_loop() -> None:
    threads, finished = HandshakeThreads(1), threading.Semaphore(0)
    async with trio.open_nursery() as nursery:
        gate = await occupy(nursery, threads)
        for _ in range(20):
            await start(nursery, threads, finished.release)
        gate.set()
        assert all(finished.acquire(timeout=WAIT_S) for _ in range(20))  # This blocks the loop.


async def test_cancelled_step_never_runs() -> None:
    threads, order = HandshakeThreads(1), []
    async with trio.open_nursery() as nursery:
        gate = await occupy(nursery, threads)
        await start(nursery, threads, partial(order.append, "kept"))
        async with trio.open_nursery() as cancelled:
            await start(cancelled, threads, partial(order.append, "cancelled"))
            cancelled.cancel_scope.cancel()
        gate.set()
    assert order == ["kept"]


async def test_error_reaches_the_caller_and_the_thread_continues() -> None:
    threads = HandshakeThreads(1)

    def fail() -> bool:
        raise ConnectionAbortedError

    with pytest.raises(ConnectionAbortedError):
        await threads.run(fail, has_started=False)
    assert await threads.run(lambda: True, has_started=False)
