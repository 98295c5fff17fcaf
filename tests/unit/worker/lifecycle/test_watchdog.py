"""The detection of blocked event loops and of the handlers that block them."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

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
            self.clock,
            lambda: self.is_busy,
            lambda: self.calls.append("drain"),
            lambda: self.calls.append("end"),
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


def test_loop_without_coroutines_is_not_pinged() -> None:
    rig = Rig()
    rig.is_busy = False
    rig.after(BLOCKED_WARNING_MS)
    assert rig.posted == []


def test_exit_is_forced_only_if_blocked_after_the_drain() -> None:
    rig = Rig()
    rig.watch.drain(2_000)
    rig.watch.stop()
    rig.watch.run()
    assert rig.calls == ["drain"]
    assert not rig.after(1_999)
    assert not rig.after(BLOCKED_EXIT_MS - 1)
    rig.turn()
    assert not rig.after(BLOCKED_EXIT_MS), "it turns: the worker ends by itself"
    assert rig.after(BLOCKED_EXIT_MS)
    assert rig.calls == ["drain", "end"]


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
