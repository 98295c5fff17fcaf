"""Shutdown signals and the exit timer."""

import os
import queue
import signal
import threading

import pytest

from tests.unit.worker.rig import CoreRig
from tq.worker.lifecycle import signals
from tq.worker.lifecycle.signals import ExitTimer, ShutdownSignals


@pytest.mark.parametrize("numbers", [(signal.SIGINT, signal.SIGINT), (signal.SIGINT, signal.SIGTERM)])
def test_first_signal_drains_and_later_ones_quit(numbers: tuple[signal.Signals, ...]) -> None:
    calls: list[str] = []
    former = signal.getsignal(signal.SIGTERM)
    with ShutdownSignals(lambda: calls.append("drain"), lambda: calls.append("quit")):
        for number in numbers:
            os.kill(os.getpid(), number)
        os.kill(os.getpid(), signal.SIGINT)
    assert calls == ["drain", "quit", "quit"]
    assert signal.getsignal(signal.SIGTERM) is former


@pytest.mark.parametrize(("gap_ms", "expected"), [(999, ["drain"]), (1_000, ["drain", "quit"])])
def test_forwarded_sigterm_is_not_a_second_signal(gap_ms: int, expected: list[str]) -> None:
    calls: list[str] = []
    rig = CoreRig()
    with ShutdownSignals(lambda: calls.append("drain"), lambda: calls.append("quit"), rig.clock):
        signal.raise_signal(signal.SIGTERM)
        rig.advance(gap_ms)
        signal.raise_signal(signal.SIGTERM)
    assert calls == expected


def test_repeated_sighup_only_drains(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        signals, "SHUTDOWN_SIGNALS", (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    )  # Include SIGHUP even under nohup.
    calls: list[str] = []
    with ShutdownSignals(lambda: calls.append("drain"), lambda: calls.append("quit")):
        for number in (signal.SIGHUP, signal.SIGHUP, signal.SIGTERM):
            os.kill(os.getpid(), number)
    assert calls == ["drain", "quit"]


def test_replaced_signal_handlers_are_detected_and_reinstalled() -> None:
    calls: list[str] = []
    former = signal.signal(signal.SIGALRM, signal.SIG_DFL)
    with ShutdownSignals(lambda: calls.append("drain"), lambda: None) as taken:
        signal.raise_signal(signal.SIGALRM)  # By default, a leftover alarm would terminate the process.
        assert not taken.is_overridden
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        assert taken.is_overridden
        taken.reinstall()
        os.kill(os.getpid(), signal.SIGTERM)
    assert calls == ["drain"]
    assert signal.signal(signal.SIGALRM, former) == signal.SIG_DFL


def test_exit_timer_uses_the_first_code() -> None:
    codes: queue.SimpleQueue[int] = queue.SimpleQueue()
    timer = ExitTimer(0.001, codes.put)
    timer.arm(130)
    timer.arm(0)
    assert codes.get(timeout=20) == 130
    assert codes.empty()


def test_exit_timer_ends_a_process_that_can_start_no_more_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    start = threading.Thread.start

    def start_from_main_thread(thread: threading.Thread) -> None:
        if threading.current_thread() is not threading.main_thread():
            raise RuntimeError("can't create new thread at interpreter shutdown")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_from_main_thread)
    codes: queue.SimpleQueue[int] = queue.SimpleQueue()
    ExitTimer(0.001, codes.put).arm(1)
    assert codes.get(timeout=20) == 1


def test_disarmed_exit_timer_does_nothing() -> None:
    codes: queue.SimpleQueue[int] = queue.SimpleQueue()
    timer = ExitTimer(20, codes.put)
    timer.disarm()
    timer.arm(1)
    for thread in threading.enumerate():
        if thread.name == "tq-last-resort":
            thread.join(20)
    assert codes.empty()
