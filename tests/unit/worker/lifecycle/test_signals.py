"""Signals, and the last resort."""

from __future__ import annotations

import os
import queue
import signal
import threading

import pytest

from tq.worker.lifecycle import signals
from tq.worker.lifecycle.signals import ExitTimer, ShutdownSignals


@pytest.mark.parametrize("numbers", [(signal.SIGTERM, signal.SIGTERM), (signal.SIGINT, signal.SIGTERM)])
def test_the_first_signal_drains_and_each_later_one_quits(numbers: tuple[signal.Signals, ...]) -> None:
    calls: list[str] = []
    former = signal.getsignal(signal.SIGTERM)
    with ShutdownSignals(lambda: calls.append("drain"), lambda: calls.append("quit")):
        for number in numbers:
            os.kill(os.getpid(), number)
        os.kill(os.getpid(), signal.SIGINT)
    assert calls == ["drain", "quit", "quit"]
    assert signal.getsignal(signal.SIGTERM) is former


def test_a_closed_terminal_drains_however_often_it_is_said(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        signals, "SHUTDOWN_SIGNALS", (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    )  # also where nohup runs the tests
    calls: list[str] = []
    with ShutdownSignals(lambda: calls.append("drain"), lambda: calls.append("quit")):
        for number in (signal.SIGHUP, signal.SIGHUP, signal.SIGTERM):
            os.kill(os.getpid(), number)
    assert calls == ["drain", "quit"]


def test_what_a_handler_does_to_signals_is_seen_and_undone() -> None:
    calls: list[str] = []
    former = signal.signal(signal.SIGALRM, signal.SIG_DFL)
    with ShutdownSignals(lambda: calls.append("drain"), lambda: None) as taken:
        signal.raise_signal(signal.SIGALRM)  # of a timer that was left behind: it would end the process
        assert not taken.is_overridden
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        assert taken.is_overridden
        taken.reinstall()
        os.kill(os.getpid(), signal.SIGTERM)
    assert calls == ["drain"]
    assert signal.signal(signal.SIGALRM, former) == signal.SIG_DFL


def test_the_last_resort_ends_the_process_with_the_first_code() -> None:
    codes: queue.SimpleQueue[int] = queue.SimpleQueue()
    resort = ExitTimer(0.001, codes.put)
    resort.arm(130)
    resort.arm(0)
    assert codes.get(timeout=20) == 130
    assert codes.empty()


def test_it_does_nothing_to_a_process_that_ends_by_itself() -> None:
    codes: queue.SimpleQueue[int] = queue.SimpleQueue()
    resort = ExitTimer(20, codes.put)
    resort.disarm()
    resort.arm(1)
    for thread in threading.enumerate():
        if thread.name == "tq-last-resort":
            thread.join(20)
    assert codes.empty()
