"""Raising ``Stopped`` in another thread."""

from __future__ import annotations

import logging
import sys
import threading
from contextlib import suppress
from types import FrameType
from typing import Any

import pytest

from tq.verdicts import Stopped
from tq.worker.executors.interrupt import cancel_interrupt, interrupt


def test_thread_in_python_code_is_interrupted() -> None:
    entered = threading.Event()
    seen = []

    def run() -> None:
        try:
            entered.set()
            while True:
                pass
        except Stopped as stopped:
            seen.append(stopped)

    thread = threading.Thread(target=run)
    thread.start()
    assert entered.wait(20)
    assert thread.ident is not None
    interrupt(thread.ident)
    thread.join(20)
    assert not thread.is_alive()
    assert len(seen) == 1


class LockHolder:
    __slots__ = ("lock",)

    def __init__(self, lock: Any) -> None:
        self.lock = lock


def enter_variable(holder: LockHolder) -> None:
    lock = holder.lock
    with lock:
        holder.lock = len("a call, after which Python checks for interrupts")


def enter_attribute(holder: LockHolder) -> None:
    with holder.lock:
        holder.lock = len("a call, after which Python checks for interrupts")


@pytest.mark.parametrize("create_lock", [threading.Lock, threading.RLock])
@pytest.mark.parametrize("enter", [enter_variable, enter_attribute])
def test_thread_that_waits_for_a_lock_does_not_keep_it(create_lock: Any, enter: Any) -> None:
    lock, raised = create_lock(), []

    def run() -> None:
        try:
            enter(LockHolder(lock))
        except Stopped as stopped:
            raised.append(type(stopped))

    thread = threading.Thread(target=run)
    with lock:
        thread.start()
        assert thread.ident is not None
        # The thread can go no further than the lock, and offset 0 is the start of the function.
        while (frame := sys._current_frames()[thread.ident]).f_code is not enter.__code__ or frame.f_lasti < 4:
            thread.join(0.001)
        interrupt(thread.ident)
    thread.join(20)
    assert raised == [Stopped]
    acquired = []
    other = threading.Thread(target=lambda: acquired.append(lock.acquire(blocking=False)))
    other.start()
    other.join(20)
    assert acquired == [True]
    assert "count=2" not in repr(lock)  # A new thread can get the ID of the old one, and so its reentrant lock.


def test_pending_interrupt_can_be_cancelled() -> None:
    entered, go_on = threading.Event(), threading.Lock()
    go_on.acquire()
    seen = []

    def run() -> None:
        entered.set()
        go_on.acquire()  # No exception is raised during a C call.
        seen.append("went on")

    thread = threading.Thread(target=run)
    thread.start()
    assert entered.wait(20)
    while thread.ident is None:
        pass
    interrupt(thread.ident)
    cancel_interrupt(thread.ident)
    go_on.release()
    thread.join(20)
    assert seen == ["went on"]


def test_interrupting_an_exited_thread_is_harmless() -> None:
    thread = threading.Thread(target=lambda: None)
    thread.start()
    thread.join(20)
    assert thread.ident is not None
    interrupt(thread.ident)
    cancel_interrupt(thread.ident)


@pytest.mark.timeout(20)
def test_tracing_works_after_a_cancelled_interrupt() -> None:
    """Debuggers and coverage use tracing."""
    events = []

    def trace(frame: FrameType, event: str, _arg: object) -> None:
        events.append((frame.f_code.co_name, event))

    cancel_interrupt(threading.get_ident())
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        _called()
    finally:
        sys.settrace(before)
    assert events == [("_called", "call")]


def _called() -> None:
    pass


def test_interrupt_does_not_leak_the_logging_lock() -> None:
    """The code is compiled with the file name of ``logging``, and takes a lock as ``getLogger`` does."""
    lock, asks = threading.Lock(), threading.Event()
    source = "def log(lock, asks):\n    asks.set()\n    lock.acquire()\n    try:\n        pass\n    finally:\n        lock.release()\n"
    if sys.version_info >= (3, 13):
        source = "def log(lock, asks):\n    asks.set()\n    with lock:\n        pass\n"
    names: dict[str, Any] = {}
    exec(compile(source, logging.__file__, "exec"), names)

    def run() -> None:
        with suppress(Stopped):
            while True:
                names["log"](lock, asks)

    lock.acquire()
    thread = threading.Thread(target=run)
    thread.start()
    assert asks.wait(20)
    assert thread.ident is not None
    worker = threading.Thread(target=interrupt, args=(thread.ident,))
    worker.start()
    lock.release()
    worker.join(20)
    thread.join(20)
    assert not thread.is_alive()
    assert lock.acquire(timeout=0), "it was interrupted while it held the lock"


def test_interrupt_does_not_hang_thread_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "tq.worker.executors.interrupt.POLLS_MAX", 100_000
    )  # A busy machine may need longer than the default.
    threads = []
    for _ in range(100):
        started = threading.Event()

        def run(started: threading.Event = started) -> None:
            with suppress(Stopped):
                while True:
                    started.set()
                    threading.Thread(target=lambda: None).start()
                    sorted(range(10_000), key=str)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        threads.append(thread)
        assert started.wait(60)
        assert thread.ident is not None
        interrupt(thread.ident)
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
