"""The state that the handlers of the worker's main process share."""

import io
import sys

import pytest

from tq.worker.process_state.restore import WorkerProcessState


def test_closed_standard_stream_is_reopened(monkeypatch: pytest.MonkeyPatch) -> None:
    state = WorkerProcessState()
    assert state.restore() == []
    closed = io.StringIO()
    closed.close()
    monkeypatch.setattr(sys, "stdout", closed)
    monkeypatch.setattr(sys, "stdin", closed)
    assert state.restore() == ["sys.stdin", "sys.stdout"]
    print(end="", flush=True)
    assert sys.stdin.readable()
    redirected = io.StringIO()
    monkeypatch.setattr(sys, "stdout", redirected)
    assert state.restore() == []
    assert sys.stdout is redirected, "who redirects it may be at work"
