"""Tests for the background job runners."""

import threading
from collections.abc import Iterator

import pytest

from tq.broker.core.background import BackgroundRunner, InlineRunner, ThreadRunner


@pytest.fixture(params=[ThreadRunner, InlineRunner])
def work(request) -> Iterator[BackgroundRunner]:
    work = request.param()
    yield work
    work.close()


def until_taken(work: BackgroundRunner) -> None:
    """Poll until the job has finished."""
    waiter = threading.Event()
    for _ in range(10_000):
        if work.poll():
            return
        waiter.wait(0.001)
    raise AssertionError("the job never ends")


def test_finished_job_is_reported_once(work):
    done: list[int] = []
    assert not work.poll()
    for number in range(3):
        work.start(lambda number=number: done.append(number))
        until_taken(work)
        assert not work.poll()
    assert done == [0, 1, 2]


def test_job_exception_is_raised_once(work):
    def fail() -> None:
        raise OSError(28, "no space left on device")

    work.start(fail)
    with pytest.raises(OSError, match="no space"):
        until_taken(work)
    assert not work.poll()
    work.start(lambda: None)
    until_taken(work)


def test_only_one_job_runs_at_a_time(work):
    work.start(lambda: None)
    with pytest.raises(AssertionError, match="still running"):
        work.start(lambda: None)


def test_polling_does_not_block_while_a_thread_runs():
    work = ThreadRunner()
    gate = threading.Event()
    seen: list[int] = []
    work.start(lambda: seen.append(threading.get_ident()) if gate.wait(10) else None)
    assert not work.poll()
    gate.set()
    until_taken(work)
    assert seen != [threading.get_ident()]
    work.close()
    work.close()


def test_close_waits_for_the_job():
    work = ThreadRunner()
    gate, done = threading.Event(), threading.Event()
    work.start(lambda: done.set() if gate.wait(10) else None)
    gate.set()
    work.close()
    assert done.is_set()
    before = set(threading.enumerate())
    ThreadRunner().close()
    assert set(threading.enumerate()) <= before
