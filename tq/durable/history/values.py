"""Decides which ``Value.set`` calls of a durable task's function are new, and which are replayed.

A new call is stored as a record, which the broker publishes in the same log entry (``tq/model/value_record.py``). A
call that finds its record publishes nothing. Unlike a step, a call never waits, a replay does not have to make it, and
it does not show that the task has handled an error.

- A new call during a replay is *deferred*, because a later call of the same replay may supersede it. The last deferred
  call of each name is recorded when a step starts, or when the task continues beyond its history.
- A record of the function's own thread or coroutine is *outdated* if the value has been written since by code that now
  precedes the call. An example is a ``finally`` block that a retry reaches again. The call then counts as new, or the
  earlier code would have the last word.

Rejected alternative: an ordinary step. It would have to be awaited on an event loop. A call in an ``except`` block
would make the step's error final, so that no retry could run that step again.

All state is guarded by the step log's lock.
"""

from collections.abc import Callable
from typing import NamedTuple

from tq.attempt.value_outbox import write_numbers
from tq.durable.history.entries import History
from tq.model import step_record
from tq.model.value_record import ValueWrite

Append = Callable[[bytes, ValueWrite, bytes], int]
"""Queues a record with its write and its second key, and returns its row number."""


class SetCall(NamedTuple):
    """One call of ``Value.set`` outside a step. ``is_main`` means that the task function's own branch made it."""

    key: bytes
    name: str
    content_type: str
    data: bytes
    is_main: bool
    second_key: bytes = b""  # The key with sorted sets, if the value has a model with a set.


class RecordedValues:
    """The ``Value.set`` calls of one call of a durable task's function."""

    def __init__(self, history: History, append: Append) -> None:
        self.deferred: dict[str, SetCall] = {}
        self._history = history
        self._append = append
        self._main_rows: dict[str, int] = {}  # The row of the main branch's latest call, by name.
        self._written_since_failure: set[str] = set()

    def on_call(self, call: SetCall, *, is_replaying: bool) -> None:
        """Replay, defer or record a call."""
        self.deferred.pop(call.name, None)
        rows = self._history.value_rows
        row = rows.get(call.second_key, rows.get(call.key))
        if row is not None and not self._is_outdated(call, row):
            self._note_row(call, row)
            return
        self.deferred[call.name] = call
        if not is_replaying:
            self.record_deferred()

    def note_step_write(self, name: str) -> None:
        """Note that a running step has set the value."""
        self._written_since_failure.add(name)

    def record_deferred(self) -> None:
        """Record and publish the deferred calls."""
        calls, self.deferred = self.deferred, {}
        for call in calls.values():
            write = ValueWrite(next(write_numbers), call.name, call.content_type, call.data)
            self._note_row(call, self._append(step_record.encode_set(call.key, call.name), write, call.second_key))

    def _is_outdated(self, call: SetCall, row: int) -> bool:
        is_retried = row < self._history.last_failure_row and call.name in self._written_since_failure
        return call.is_main and (is_retried or row < self._main_rows.get(call.name, row))

    def _note_row(self, call: SetCall, row: int) -> None:
        if call.is_main:
            self._main_rows[call.name] = row
        if row > self._history.last_failure_row:
            self._written_since_failure.add(call.name)
