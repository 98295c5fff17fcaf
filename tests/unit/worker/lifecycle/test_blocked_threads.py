"""Detecting waits that an interrupt has orphaned, with real threads and a manual clock."""

import logging
import queue
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.worker.jobs import create_attempt
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.executors.threads import ThreadExecutor
from tq.worker.handlers import Handlers
from tq.worker.lifecycle.blocked_threads import HELD_MS_MAX, BlockedThreadDetector
from tq.worker.lifecycle.restart_policy import SUSPICION_MS


class Rig:
    def __init__(self) -> None:
        self.now_ms = 0
        self.running: list[RunningAttempt] = []
        self.finish = threading.Event()
        self.threads = ThreadExecutor(lambda attempt, outcome: None, lambda deliver: deliver())
        self.detector = BlockedThreadDetector(SimpleNamespace(monotonic_ms=lambda: self.now_ms))

    def start(self, function: Callable[[], object]) -> RunningAttempt:
        """Run a function as a handler, and return when its thread is asleep."""
        handlers, entered = Handlers(), queue.SimpleQueue()
        handlers.register("t", lambda payload, ctx: (entered.put(None), function(), None)[-1])
        attempt = create_attempt(handlers, "t", number=len(self.running) + 1)
        attempt.started_ms = self.now_ms
        self.running.append(attempt)
        self.threads.start(attempt)
        entered.get(timeout=20)
        status = f"/proc/self/task/{attempt.executor_handle.native_id}/status"
        seen: list[object] = []
        while len(seen) < 5 or len(set(seen[-5:])) > 1:
            attempt.executor_handle.join(0.002)
            with open(status) as file:
                lines = tuple(line for line in file if "ctxt" in line or line.startswith("State"))
            seen.append(lines if "sleeping" in lines[0] else object())
        return attempt

    def poll_after(self, duration_ms: int, interrupt_count: int = 1) -> bool:
        for _ in range(3):
            self.detector.poll(self.running, interrupt_count)
        self.now_ms += duration_ms
        self.detector.poll(self.running, interrupt_count)
        return any(thread.blocked_ms >= SUSPICION_MS for thread in self.detector.blocked)


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    rig = Rig()
    earlier, all_frames = set(threading.enumerate()), sys._current_frames

    def own_frames():
        """Hide the threads that other tests have left behind. A new thread can get the ID of one that exits."""
        own = {thread.ident for thread in threading.enumerate() if thread not in earlier}
        return {id: frame for id, frame in all_frames().items() if id in own}

    monkeypatch.setattr(sys, "_current_frames", own_frames)
    yield rig
    rig.finish.set()
    rig.threads.close()


def enter(lock: Any) -> None:
    with lock:
        pass


@pytest.mark.parametrize("is_same_handler", [True, False])
def test_wait_for_a_slow_log_handler_is_ordinary(rig: Rig, is_same_handler: bool) -> None:
    class SlowMail(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            rig.finish.wait(60)

    busy, orphaned, record = SlowMail(), SlowMail(), logging.makeLogRecord({})
    with orphaned.lock:
        rig.start(lambda: busy.handle(record))
        rig.start(lambda: (busy if is_same_handler else orphaned).handle(record))
        assert rig.poll_after(SUSPICION_MS) is not is_same_handler


def broken_objects() -> dict[str, tuple[Callable[[], object], Callable[[], object]]]:
    """Return pairs of a call that blocks on a broken object, and a call that repairs it."""
    lock, semaphore, pool, simple, shared = (
        threading.Lock(),
        threading.Semaphore(0),
        queue.Queue(),
        queue.SimpleQueue(),
        queue.Queue(),
    )
    handler, reentrant = logging.StreamHandler(), threading.RLock()
    for held in (lock, shared.mutex, handler.lock, reentrant):
        held.acquire()
    handler.release, repair_handler = lambda: None, handler.lock.release
    return {
        "with": (lambda: enter(lock), lock.release),
        "acquire": (lambda: lock.acquire(timeout=int("60")), lock.release),
        "reentrant": (lambda: enter(reentrant), reentrant.release),
        "semaphore": (lambda: enter(semaphore), semaphore.release),
        "empty pool": (lambda: pool.get(timeout=60), lambda: pool.put(1)),
        "empty simple queue": (lambda: simple.get(), lambda: simple.put(1)),
        "queue's lock": (lambda: shared.put(1), shared.mutex.release),
        "log handler": (lambda: (handler.acquire(), handler.lock.release()), repair_handler),
    }


@pytest.mark.parametrize(
    "kind",
    ["with", "acquire", "reentrant", "semaphore", "empty pool", "empty simple queue", "queue's lock", "log handler"],
)
def test_orphaned_wait_restarts_the_worker_only_after_an_interrupt(kind: str, rig: Rig) -> None:
    blocks, repair = broken_objects()[kind]
    attempt = rig.start(blocks)
    assert not rig.poll_after(HELD_MS_MAX, interrupt_count=0)
    assert not rig.poll_after(SUSPICION_MS - 1)
    assert rig.poll_after(1)
    assert [thread.attempts for thread in rig.detector.blocked] == [[attempt]]
    assert rig.detector.blocked[0].can_time_out is (
        kind in ("acquire", "semaphore", "empty pool", "empty simple queue")
    )
    repair()


def test_long_tasks_cause_no_restart(rig: Rig) -> None:
    future, thread = Future(), threading.Thread(target=rig.finish.wait)
    thread.start()
    for wait in (rig.finish.wait, future.result, thread.join):
        rig.start(wait)
    assert not rig.poll_after(2 * HELD_MS_MAX)
    future.set_result(None)


def test_waiting_for_a_long_tasks_lock_causes_no_restart_until_that_task_is_abandoned(rig: Rig) -> None:
    mutex = threading.Lock()

    def exclusively() -> None:
        with mutex:
            rig.finish.wait()

    holder = rig.start(exclusively)
    rig.start(exclusively)
    assert not rig.poll_after(HELD_MS_MAX // 2)
    holder.is_abandoned = True
    assert rig.poll_after(SUSPICION_MS)


def test_newer_tasks_of_the_same_type_do_not_hide_a_blocked_one(rig: Rig) -> None:
    locks = {"ada": threading.Lock(), "bob": threading.Lock()}

    def bill(customer: str) -> None:
        with locks[customer]:
            rig.finish.wait()

    locks["ada"].acquire()
    blocked = rig.start(lambda: bill("ada"))
    assert not rig.poll_after(1)
    rig.start(lambda: bill("bob"))
    assert rig.poll_after(SUSPICION_MS)
    assert [thread.attempts for thread in rig.detector.blocked] == [[blocked]]
    locks["ada"].release()


@pytest.mark.parametrize(("timeout", "is_deadlocked"), [(600, False), (None, True)])
def test_wait_is_deadlocked_only_if_no_thread_can_continue(timeout: int | None, is_deadlocked: bool, rig: Rig) -> None:
    blocks, repair = broken_objects()["empty pool"]
    rig.start(lambda: rig.finish.wait(timeout))
    rig.start(blocks)
    assert rig.poll_after(SUSPICION_MS)
    assert [thread.is_deadlocked for thread in rig.detector.blocked] == [is_deadlocked]
    repair()


def test_blocked_pool_thread_is_attributed_to_the_handlers_that_wait_for_a_thread(rig: Rig) -> None:
    blocks, repair = broken_objects()["with"]
    rig.start(lambda: rig.finish.wait(600))
    with ThreadPoolExecutor() as pool:
        waiting = rig.start(lambda: pool.submit(blocks).result())
        while not rig.poll_after(SUSPICION_MS):  # The pool's thread may still be starting.
            pass
        repair()
    assert [thread.attempts for thread in rig.detector.blocked] == [[waiting]]


@pytest.mark.parametrize("is_interrupted_before", [True, False])
def test_waiting_for_the_tasks_own_thread_causes_no_restart(is_interrupted_before: bool, rig: Rig) -> None:
    rows, produced = queue.Queue(), threading.Event()
    producer = threading.Thread(target=produced.wait, daemon=True)
    rig.start(lambda: (producer.start(), rows.get()))
    rig.now_ms += 1
    assert not rig.poll_after(1_000, interrupt_count=int(is_interrupted_before))
    assert not rig.poll_after(HELD_MS_MAX // 2)
    produced.set()
    producer.join()
    assert rig.poll_after(SUSPICION_MS)
    rows.put(1)


def test_older_and_newer_threads_do_not_hide_a_drained_pool(rig: Rig) -> None:
    blocks, repair = broken_objects()["empty pool"]
    threading.Thread(target=rig.finish.wait).start()
    rig.poll_after(1, interrupt_count=0)
    rig.start(blocks)
    assert not rig.poll_after(1)
    rig.now_ms += 1
    threading.Thread(target=rig.finish.wait).start()
    assert rig.poll_after(SUSPICION_MS)
    repair()
