"""What the handlers of a process share."""

from __future__ import annotations

import io
import sys

import pytest

from tq.worker.process_state.restore import WorkerProcessState


def test_a_closed_stream_is_there_again_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = WorkerProcessState()
    assert shared.restore() == []
    closed = io.StringIO()
    closed.close()
    monkeypatch.setattr(sys, "stdout", closed)
    monkeypatch.setattr(sys, "stdin", closed)
    assert shared.restore() == ["sys.stdin", "sys.stdout"]
    print(end="", flush=True)
    assert sys.stdin.readable()
    mine = io.StringIO()
    monkeypatch.setattr(sys, "stdout", mine)
    assert shared.restore() == []
    assert sys.stdout is mine, "who redirects it may be at work"
