"""The thread executor, with a fake event loop. ``Loop.until`` runs the calls that the threads schedule."""

import threading
from collections.abc import Callable, Iterator
from itertools import groupby
from queue import SimpleQueue

import pytest

from tests.unit.client.positions import inject_at
from tests.unit.worker.executors.fake_loop import Loop
from tests.unit.worker.jobs import OutcomeRecorder, create_attempt, request_stop
from tq import Fatal, Snooze
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.model.enums import COMPLETE, FAIL
from tq.verdicts import Stopped
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.context import Context
from tq.worker.executors.threads import HandlerThread, ThreadExecutor
from tq.worker.handlers import Handlers


class Rig:
    def __init__(self) -> None:
        self.loop = Loop()
        self.ends = OutcomeRecorder()
        self.threads = ThreadExecutor(self.ends, self.loop.soon)
        self.handlers = Handlers()
        self.entered = threading.Semaphore(0)
        self.go_on = threading.Event()

    def until_ended(self, count: int) -> None:
        self.loop.until(lambda: len(self.ends.outcomes) >= count)


@pytest.fixture
def rig() -> Iterator[Rig]:
    rig = Rig()
    yield rig
    rig.go_on.set()
    rig.threads.close()


def spin(rig: Rig) -> Callable[[bytes, Context], bytes]:
    """Return a pure Python handler that spins until it is interrupted or ``rig.go_on`` is set."""

    def handler(payload: bytes, ctx: Context) -> bytes:
        rig.entered.release()
        while not rig.go_on.is_set():
            pass
        return b"went on"

    return handler


def test_thread_is_reused(rig: Rig) -> None:
    names = set()

    def handler(payload: bytes, ctx: Context) -> bytes:
        names.add(threading.current_thread().name)
        return payload * 2

    rig.handlers.register("t", handler)
    for number in range(1, 6):
        rig.threads.start(create_attempt(rig.handlers, "t", b"%d" % number, number))
        rig.until_ended(number)
        assert rig.ends.outcome_of(number) == (COMPLETE, ["application/octet-stream", b"%d%d" % (number, number)])
    assert len(names) == 1


def test_attempts_run_concurrently(rig: Rig) -> None:
    rig.handlers.register("t", spin(rig))
    for number in (1, 2, 3):
        rig.threads.start(create_attempt(rig.handlers, "t", number=number))
    for _ in range(3):
        assert rig.entered.acquire(timeout=20)
    rig.go_on.set()
    rig.until_ended(3)
    assert {outcome[0] for _, outcome in rig.ends.outcomes} == {COMPLETE}


def test_burst_of_completions_wakes_the_loop_once(rig: Rig) -> None:
    rig.handlers.register("t", spin(rig))
    for number in (1, 2, 3):
        rig.threads.start(create_attempt(rig.handlers, "t", number=number))
    for _ in range(3):
        assert rig.entered.acquire(timeout=20)
    rig.go_on.set()
    while len(rig.threads.completions.snapshot()) < 3:  # The loop does not run meanwhile.
        threading.Event().wait(0.001)
    rig.until_ended(3)
    assert rig.loop.wakes == 1


def test_exception_becomes_the_outcome(rig: Rig) -> None:
    def handler(payload: bytes, ctx: Context) -> bytes:
        raise SystemExit("not even this ends the thread")

    rig.handlers.register("t", handler)
    for number in (1, 2):
        rig.threads.start(create_attempt(rig.handlers, "t", number=number))
        rig.until_ended(number)
        outcome, (error, _permanent, _after) = rig.ends.outcome_of(number)
        assert (outcome, error[0], error[1]) == (FAIL, "SystemExit", "not even this ends the thread")
        assert "test_threads.py" in error[2]


def test_interrupted_thread_is_replaced(rig: Rig) -> None:
    rig.handlers.register("t", spin(rig))
    attempt = create_attempt(rig.handlers, "t")
    rig.threads.start(attempt)
    assert rig.entered.acquire(timeout=20)
    request_stop(attempt)
    rig.threads.stop(attempt)
    rig.until_ended(1)
    assert rig.ends.outcome_of(1) == STOPPED_OUTCOME
    rig.go_on.set()
    rig.threads.start(create_attempt(rig.handlers, "t", number=2))
    rig.until_ended(2)
    assert rig.ends.outcome_of(2)[0] == COMPLETE
    assert rig.threads._thread_count == 2


def test_stopped_handler_can_clean_up(rig: Rig) -> None:
    cleaned = []

    def handler(payload: bytes, ctx: Context) -> bytes:
        try:
            spin(rig)(payload, ctx)
        except Stopped:
            cleaned.append(ctx.cancelled)
            raise
        return b""

    rig.handlers.register("t", handler)
    attempt = create_attempt(rig.handlers, "t")
    rig.threads.start(attempt)
    assert rig.entered.acquire(timeout=20)
    request_stop(attempt)
    rig.threads.stop(attempt)
    rig.threads.stop(attempt)
    rig.until_ended(1)
    assert cleaned == [True]


def test_except_exception_does_not_catch_stopped(rig: Rig) -> None:
    def handler(payload: bytes, ctx: Context) -> bytes:
        try:
            return spin(rig)(payload, ctx)
        except Exception:  # noqa: BLE001  # as users would write it
            return b"swallowed"

    rig.handlers.register("t", handler)
    attempt = create_attempt(rig.handlers, "t")
    rig.threads.start(attempt)
    assert rig.entered.acquire(timeout=20)
    request_stop(attempt)
    rig.threads.stop(attempt)
    rig.until_ended(1)
    assert rig.ends.outcome_of(1) == STOPPED_OUTCOME


def test_attempt_cancelled_before_starting_does_not_run(rig: Rig) -> None:
    ran = []
    rig.handlers.register("t", lambda payload, ctx: ran.append(1))
    attempt = create_attempt(rig.handlers, "t")
    request_stop(attempt)
    rig.threads.start(attempt)
    rig.threads.stop(attempt)
    rig.until_ended(1)
    assert rig.ends.outcome_of(1) == STOPPED_OUTCOME
    assert ran == []


def test_late_stop_affects_nothing(rig: Rig) -> None:
    rig.handlers.register("t", lambda payload, ctx: payload)
    attempt = create_attempt(rig.handlers, "t")
    rig.threads.start(attempt)
    while not rig.threads.completions.snapshot():
        threading.Event().wait(0.001)
    request_stop(attempt)
    rig.threads.stop(attempt)  # The handler has finished, but the loop has not been told.
    rig.until_ended(1)
    assert rig.ends.outcome_of(1)[0] == COMPLETE
    rig.threads.stop(attempt)
    rig.threads.start(create_attempt(rig.handlers, "t", number=2))
    rig.until_ended(2)
    assert rig.ends.outcome_of(2)[0] == COMPLETE


def stop_at(position: int) -> tuple[int, int]:
    """Stop an attempt at the given instruction of its thread, and check that the next attempt is not affected.

    Return the kind of the stopped attempt's outcome, and the number of instructions that were traced.
    """
    rig = Rig()
    rig.handlers.register("t", lambda payload, ctx: payload)
    attempt = create_attempt(rig.handlers, "t")
    run = HandlerThread.run
    traced: SimpleQueue[int] = SimpleQueue()

    def stop() -> None:
        request_stop(attempt)
        rig.threads.stop(attempt)

    def traced_run(thread: HandlerThread) -> None:
        # The event loop would have to wait while the thread holds its lock.
        traced.put(inject_at(position, stop, lambda: run(thread), postpone=lambda _frame: thread._lock._is_owned()))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HandlerThread, "run", traced_run)
        rig.threads.start(attempt)
        rig.until_ended(1)
    rig.threads.start(create_attempt(rig.handlers, "t", number=2))
    rig.until_ended(2)
    assert [number for number, _outcome in rig.ends.outcomes] == [1, 2]
    assert rig.ends.outcome_of(2)[0] == COMPLETE
    assert [thread.is_alive() for thread in rig.threads._idle] == [True]
    rig.threads.close()
    return rig.ends.outcome_of(1)[0], traced.get(timeout=20)


def test_stop_at_any_moment_loses_no_attempt_or_thread() -> None:
    count = max(stop_at(0)[1] for _ in range(3))  # Python 3.12 does not trace every instruction on the first run.
    kinds = [stop_at(position)[0] for position in range(1, count + 1)]
    assert [kind for kind, _positions in groupby(kinds)] == [STOPPED_OUTCOME[0], COMPLETE]


def test_close_stops_idle_threads(rig: Rig) -> None:
    rig.handlers.register("t", lambda payload, ctx: payload)
    rig.threads.start(create_attempt(rig.handlers, "t"))
    rig.until_ended(1)
    (thread,) = rig.threads._idle
    rig.threads.close()
    thread.join(20)
    assert not thread.is_alive()


def test_thread_start_failure_fails_only_that_attempt(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    rig.handlers.register("t", lambda payload, ctx: payload)

    def fails(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fails)
        rig.threads.start(create_attempt(rig.handlers, "t", b"", 1))
    assert rig.ends.outcome_of(1)[0] == FAIL
    assert "can't start new thread" in rig.ends.outcome_of(1)[1][0][1]
    rig.threads.start(create_attempt(rig.handlers, "t", b"", 2))
    rig.until_ended(2)
    assert rig.ends.outcome_of(2)[0] == COMPLETE


def test_thread_starts_prefetched_successors_without_the_loop(rig: Rig) -> None:
    """A successor for another executor is left to the loop."""
    rig.handlers.register("t", lambda payload, ctx: payload)
    rig.handlers.register("p", lambda payload, ctx: payload, executor="process")
    prefetched = [create_attempt(rig.handlers, name, b"", number) for number, name in enumerate("tttp", 2)]

    def follow(attempt: RunningAttempt) -> RunningAttempt | None:
        attempt.successor = prefetched.pop(0) if prefetched else None
        return attempt.successor

    threads = ThreadExecutor(rig.ends, rig.loop.soon, follow)
    first = create_attempt(rig.handlers, "t")
    threads.start(first)
    while len(threads.completions.snapshot()) < 4:  # The loop does not run meanwhile.
        threading.Event().wait(0.001)
    rig.until_ended(4)
    assert [number for number, _outcome in rig.ends.outcomes] == [1, 2, 3, 4]
    assert first.successor is not None
    assert first.successor.is_started_by_executor
    assert not prefetched
    threads.start(create_attempt(rig.handlers, "t", number=9))
    rig.until_ended(5)
    assert threads._thread_count == 1, "it was idle once, after the last one"
    threads.close()


@pytest.mark.parametrize("error", [KeyError(), Fatal("no"), Snooze(1)], ids=repr)
def test_attempt_that_raises_leaves_no_thread_local_data(rig: Rig, error: Exception) -> None:
    local, seen = threading.local(), []

    def handler(payload: bytes, ctx: Context) -> bytes:
        seen.append(vars(local).setdefault("first", payload))
        raise error

    rig.handlers.register("t", handler)
    for number in (1, 2):
        rig.threads.start(create_attempt(rig.handlers, "t", b"%d" % number, number))
        rig.until_ended(number)
    assert seen == [b"1", b"2"]
