"""What the task does in every queue: a byte into a pipe, so that all are counted alike."""

from __future__ import annotations

import os

_pipes: dict[int, int] = {}  # by process: some of them fork


def ran() -> None:
    pid = os.getpid()
    if pid not in _pipes:
        _pipes[pid] = os.open(os.environ["PEERS_PIPE"], os.O_WRONLY)
    os.write(_pipes[pid], b"x")
