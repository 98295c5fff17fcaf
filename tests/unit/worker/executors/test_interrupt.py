"""Raising ``Stopped`` in another thread."""

import gc
import logging
import sys
import threading
from contextlib import suppress
from types import FrameType
from typing import Any

import pytest

from tq.attempt.interrupt import cancel_interrupt, interrupt, release_leaked_locks
from tq.util.interrupt_safe import new_lock
from tq.verdicts import Stopped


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


def test_only_the_calling_threads_locks_are_released() -> None:
    own, foreign, handler = new_lock(), new_lock(), logging.Handler()

    def leak_and_release() -> None:
        for lock in (own, own, handler.lock):
            lock.acquire()
        release_leaked_locks()

    with foreign:  # Leaving this block raises if another thread has released the lock.
        thread = threading.Thread(target=leak_and_release)
        thread.start()
        thread.join(20)
    for lock in (own, handler.lock):
        assert lock.acquire(blocking=False)
        lock.release()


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


# An interrupt at the end of `Thread.start` can release the new thread's lock, which makes that thread fail.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_interrupt_does_not_hang_thread_start(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    for limit in ("POLLS_MAX", "DELAY_MS_MAX"):  # A busy machine may need longer than the default.
        monkeypatch.setattr(f"tq.attempt.interrupt.{limit}", 100_000)
    # No thread may be freed, because Python would discard an interrupt in the callback of its weak reference.
    gc.disable()
    request.addfinalizer(gc.enable)
    threads, children = [], []
    for _ in range(100):
        started = threading.Event()

        def run(started: threading.Event = started) -> None:
            with suppress(Stopped):
                while True:
                    started.set()
                    children.append(threading.Thread(target=lambda: None))
                    children[-1].start()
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


def test_lock_of_a_handler_from_before_a_configuration_is_released(monkeypatch: pytest.MonkeyPatch) -> None:
    handler = logging.StreamHandler()
    monkeypatch.setattr(logging.getLogger("configured_earlier"), "handlers", [handler])
    monkeypatch.setattr(logging, "_handlerList", [])  # As after `dictConfig`.
    handler.acquire()
    release_leaked_locks()
    with pytest.raises(RuntimeError):
        handler.release()
