"""Records the actors' requests and responses in the order in which they happen."""

from __future__ import annotations

import json
from typing import Any


class Recorder:
    """A history writer that produces the JSON lines described in ``tq.sim.checkers.history_records``."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._op = 0
        self._time = 0

    def call(self, by: str, operation: str, **fields: Any) -> tuple[str, int]:
        """Record a request, and return the key to pass to ``answered``."""
        self._op += 1
        self._write({"op": self._op, "by": by, "t": self._tick(), "call": operation, **fields})
        return by, self._op

    def answered(self, key: tuple[str, int], **fields: Any) -> None:
        """Record the response to a request."""
        self._write({"op": key[1], "by": key[0], "t": self._tick(), **fields})

    def final(self, id: bytes, task: dict[str, Any]) -> None:
        """Record a task's state at the end of the run."""
        body = None if task["result"] is None else bytes(task["result"]).decode()
        rows = [row for row in task["history"] if row["fence"] and row["outcome"] != "stale"]
        fields = {name: task[name] for name in ("state", "fence", "attempt", "crashes", "reason")}
        fields |= {name: [row[name[:-1]] for row in rows] for name in ("fences", "outcomes")}
        fields["dropped"] = task["history_dropped"]
        self._write({"final": id.hex(), "body": body, **fields})

    def _tick(self) -> int:
        """Return the next logical timestamp. It only orders the records and measures no real time."""
        self._time += 1
        return self._time

    def _write(self, record: dict[str, Any]) -> None:
        self.lines.append(json.dumps(record))
