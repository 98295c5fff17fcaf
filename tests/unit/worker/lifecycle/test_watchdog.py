"""The detection of blocked event loops and of the handlers that block them."""

import asyncio
import bdb
import queue
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import anyio
import pytest
import structlog
import trio

from tests.unit.worker.jobs import create_context
from tq.sim.clock import VirtualClock
from tq.worker.context import Context
from tq.worker.executors.invoke import ainvoke
from tq.worker.handlers import Handler
from tq.worker.lifecycle.watchdog import BLOCKED_EXIT_MS, BLOCKED_WARNING_MS, Watchdog, WatchedLoop, describe_blocker


class Rig:
    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.posted: list[Callable[[], None]] = []
        self.is_busy = True
        self.calls: list[str] = []
        self.watch = Watchdog(
            self.clock, lambda: self.is_busy, lambda: self.calls.append("heartbeat"), lambda: self.calls.append("end")
        )
        self.watch.loops.append(WatchedLoop("trio", threading.get_ident(), self.posted.append))

    def turn(self) -> None:
        while self.posted:
            self.posted.pop()()

    def after(self, ms: int) -> bool:
        self.clock.advance_ms(ms)
        return self.watch.poll()


def test_blocked_loop_is_logged_once_and_on_recovery() -> None:
    rig = Rig()
    with structlog.testing.capture_logs() as logs:
        for _ in range(3):
            rig.after(BLOCKED_WARNING_MS * 10)
            rig.turn()
        assert logs == []
        for _ in range(5):
            rig.after(BLOCKED_WARNING_MS)
        assert [entry["event"] for entry in logs] == ["handler is blocking the event loop"]
        rig.turn()
        rig.after(1)
        assert logs[-1]["event"] == "event loop is no longer blocked"


def test_loop_that_runs_no_application_code_is_not_blamed_on_a_handler() -> None:
    rig, release = Rig(), threading.Event()
    thread = threading.Thread(target=release.wait)
    thread.start()
    rig.watch.loops[0].thread_id = thread.ident or 0
    with structlog.testing.capture_logs() as logs:
        while not logs:
            rig.after(BLOCKED_WARNING_MS)
    release.set()
    thread.join()
    assert [entry["event"] for entry in logs] == ["event loop is not responding"]


def test_loop_without_coroutines_is_pinged_only_after_startup() -> None:
    rig = Rig()
    rig.is_busy = False
    rig.after(60_000)
    assert rig.posted == []
    rig.watch.is_serving = True
    rig.after(1)
    assert len(rig.posted) == 1


def test_blocked_loop_is_reported_once() -> None:
    rig = Rig()
    for _ in range(10):
        rig.after(1_000)
    assert rig.watch.unhealthy_loop.blocked_ms == 9_000
    assert rig.calls == ["heartbeat"]
    rig.after(1_000)
    rig.after(1_000)
    assert rig.calls == ["heartbeat"]


def test_recovery_is_reported() -> None:
    rig = Rig()
    for _ in range(100):
        rig.after(1_000)
    rig.turn()
    rig.after(1)
    assert (rig.watch.unhealthy_loop, rig.calls) == (None, ["heartbeat", "heartbeat"])


def test_paused_process_is_not_a_blocked_loop() -> None:
    rig = Rig()
    rig.after(1)
    rig.after(3_600_000)
    assert (rig.watch.unhealthy_loop, rig.calls) == (None, [])


def test_exit_is_forced_only_if_blocked_after_the_drain() -> None:
    rig = Rig()
    rig.watch.drain(2_000)
    rig.watch.stop()
    rig.watch.run()
    assert rig.calls == ["heartbeat"]
    assert not rig.after(1_999)
    assert not rig.after(BLOCKED_EXIT_MS - 1)
    rig.turn()
    assert not rig.after(BLOCKED_EXIT_MS), "it turns: the worker ends by itself"
    assert rig.after(BLOCKED_EXIT_MS)
    assert rig.calls == ["heartbeat", "end"]


def test_describe_blocker_finds_the_task_and_line() -> None:
    results: list[dict[str, Any]] = []

    async def blocks(payload: bytes, ctx: Context) -> None:
        looker = threading.Thread(target=lambda: results.append(describe_blocker(ident)))
        looker.start()
        looker.join()

    ident = threading.get_ident()
    trio.run(ainvoke, Handler("shop.t", blocks, "async", ""), b"", create_context(7, "shop.t"), trio.Cancelled)
    (fields,) = results
    assert (fields["type"], fields["id"]) == ("shop.t", create_context(7).id)
    assert "test_watchdog.py" in fields["at"]
    assert " in blocks: looker." in fields["at"]
    assert "await" in fields["hint"]


@pytest.mark.parametrize("library", ["trio", "asyncio"])
def test_describe_blocker_finds_the_task_whose_subtask_blocks(library: str) -> None:
    results: list[dict[str, Any]] = []

    async def blocks() -> None:
        looker = threading.Thread(target=lambda: results.append(describe_blocker(ident)))
        looker.start()
        looker.join()

    async def handler(payload: bytes, ctx: Context) -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(blocks)

    ident = threading.get_ident()
    cancelled = trio.Cancelled if library == "trio" else asyncio.CancelledError
    anyio.run(ainvoke, Handler("t", handler, "async", ""), b"", create_context(7), cancelled, backend=library)
    assert [fields["id"] for fields in results] == [create_context(7).id]


@pytest.mark.parametrize(("module", "calls"), [("tq.worker.driver", []), ("shop", ["heartbeat"])])
def test_slow_loop_is_blocked_only_if_it_runs_the_applications_code(module: str, calls: list[str]) -> None:
    rig, arrived, proceed = Rig(), queue.SimpleQueue(), queue.SimpleQueue()
    namespace = {"__name__": module, "arrived": arrived, "proceed": proceed}
    exec("def step():\n arrived.put(0)\n return proceed.get()\ndef run():\n while step(): pass", namespace)
    thread = threading.Thread(target=namespace["run"], daemon=True)
    thread.start()
    rig.watch.loops[0].thread_id = thread.ident
    for _ in range(20):
        arrived.get(timeout=20)
        rig.after(1_000)
        proceed.put(True)
    assert rig.calls == calls
    for _ in range(20):  # A loop that stands still is blocked, whatever code it runs.
        rig.after(1_000)
    assert rig.calls == ["heartbeat"]
    proceed.put(False)


def test_loop_in_a_debugger_is_unhealthy_but_causes_no_restart() -> None:
    rig = Rig()
    bdb.Bdb().runcall(lambda: [rig.after(1_000) for _ in range(20)])
    assert rig.watch.loops[0].stalled_ms == 5_000
    assert rig.calls == ["heartbeat"]


def test_blocked_log_does_not_block_the_watchdog(monkeypatch: pytest.MonkeyPatch) -> None:
    writable, written = threading.Event(), []
    log = SimpleNamespace(warning=lambda event, **_fields: (writable.wait(20), written.append(event)))
    monkeypatch.setattr("tq.worker.lifecycle.watchdog.get_log", lambda: log)
    rig = Rig()
    for _ in range(12):
        rig.after(1_000)
    assert (rig.calls, written) == (["heartbeat"], [])
    writable.set()


@pytest.mark.parametrize("library", ["trio", "asyncio"])
def test_blocking_calls_of_different_tasks_do_not_add_up(library: str) -> None:
    rig = Rig()
    rig.after(1)

    async def blocks() -> None:
        for _ in range(4):
            rig.after(1_000)

    async def main() -> None:
        async with anyio.create_task_group() as group:
            for _ in range(20):
                group.start_soon(blocks)

    anyio.run(main, backend=library)
    assert (rig.watch.loops[0].blocked_ms, rig.watch.loops[0].stalled_ms) == (80_000, 4_000)
