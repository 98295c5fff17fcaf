"""Writes one process's part of a history, in the format of tq/sim/checkers/history_records.py.

Each line is a single write, so a kill can truncate only the last line.
"""

import json
import os
import threading
import time
from pathlib import Path
from typing import Any


class Recorder:
    """A thread-safe history writer. ``by`` names the writer and is unique within the run."""

    def __init__(self, folder: Path, by: str) -> None:
        self.by = by
        self._file = os.open(folder / f"{by}.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self._lock = threading.Lock()
        self._op = 0

    def call(self, verb: str, *, by: str | None = None, **fields: Any) -> tuple[str, int]:
        """Record a request before it is sent. Pass the returned key to ``answered``."""
        with self._lock:
            self._op += 1
            key = (by or self.by, self._op)
        self._write({"op": key[1], "by": key[0], "t": time.monotonic_ns(), "call": verb, **fields})
        return key

    def answered(self, key: tuple[str, int], **fields: Any) -> None:
        self._write({"op": key[1], "by": key[0], "t": time.monotonic_ns(), **fields})

    def final(self, record: dict[str, Any]) -> None:
        self._write(record)

    def _write(self, record: dict[str, Any]) -> None:
        os.write(self._file, json.dumps(record, separators=(",", ":")).encode() + b"\n")
