"""Records the actors' requests and responses in the order in which they happen."""

from __future__ import annotations

import json
from typing import Any


class Recorder:
    """A history writer that produces the JSON lines described in ``tq.sim.checkers.history_records``."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._request_count = 0
        # A counter that orders the records. It measures no real time.
        self._logical_time = 0

    def call(self, by: str, operation: str, **fields: Any) -> tuple[str, int]:
        """Record a request, and return the key to pass to ``answered``."""
        self._request_count += 1
        self._write({"op": self._request_count, "by": by, "t": self._tick(), "call": operation, **fields})
        return by, self._request_count

    def answered(self, key: tuple[str, int], **fields: Any) -> None:
        """Record the response to a request."""
        by, request_number = key
        self._write({"op": request_number, "by": by, "t": self._tick(), **fields})

    def final(self, id: bytes, task: dict[str, Any]) -> None:
        """Record a task's state at the end of the run."""
        body = None if task["result"] is None else bytes(task["result"]).decode()
        # Keep only the rows that describe an attempt. A "stale" row records an outcome that was rejected.
        attempts = [row for row in task["history"] if row["fence"] and row["outcome"] != "stale"]
        fields = {name: task[name] for name in ("state", "fence", "attempt", "crashes", "reason")}
        fields["fences"] = [attempt["fence"] for attempt in attempts]
        fields["outcomes"] = [attempt["outcome"] for attempt in attempts]
        # The number of old attempts that the task's history no longer has.
        fields["dropped"] = task["history_dropped"]
        self._write({"final": id.hex(), "body": body, **fields})

    def _tick(self) -> int:
        """Return the next logical timestamp. It only orders the records and measures no real time."""
        self._logical_time += 1
        return self._logical_time

    def _write(self, record: dict[str, Any]) -> None:
        self.lines.append(json.dumps(record))
