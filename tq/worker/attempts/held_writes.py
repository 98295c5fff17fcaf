"""Delays and merges the writes of stored values and stored logs, for which no handler waits.

Only the latest write of each name is kept, and an attempt sends its values at most once every ``VALUES_MS``. Its step
records and its outcome wait until its values are stored, because the code that set them does not run again afterwards.
The values of a durable task's function are step records instead (``tq/durable/history/values.py``).

A log is a stored value too (``tq/worker/logs/stored.py``), but it must never change an outcome. Nothing waits for its
writes, and a rejected write is dropped.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tq.attempt.requests import READ_WAIT_MS, WriteLog
from tq.attempt.state import LAZY_INIT_LOCK, AttemptState
from tq.attempt.value_outbox import ValueOutbox
from tq.errors import TqError
from tq.model.value_record import ValueWrite
from tq.system import Clock
from tq.worker.attempts.routes import Pending

VALUES_MS: Final = 250
WRITE_DELAY_MS: Final = 2_000  # Each write replaces the whole log, so it is worth waiting for more lines.
READ_WAIT_SHARE: Final = 0.1  # Of the time until the attempt's timeout or deadline.
LOG_DROPPED_EVENT: Final = "could not store a task's log"


class HeldValues:
    """The stored values that plain tasks and steps have set. Only ``add`` may be called from any thread."""

    def __init__(self, enqueue: Callable[[Pending], None]) -> None:
        self.is_in_use = False  # Whether a write is unsent or in flight, or something is waiting for one.
        self._enqueue = enqueue
        self._new: deque[tuple[AttemptState, ValueOutbox]] = deque()
        self._active: dict[AttemptState, ValueOutbox] = {}

    def add(self, context: AttemptState, write: ValueWrite) -> bool:
        """Replace the attempt's unsent write of this name. Return whether the event loop must be woken."""
        if context.value_outbox is None:
            with LAZY_INIT_LOCK:
                context.value_outbox = context.value_outbox or ValueOutbox()
        outbox = context.value_outbox
        outbox.unsent[write.name] = write
        if outbox.is_watched:
            return False
        self._new.append((context, outbox))
        self.is_in_use = True
        return True

    def when_stored(self, context: AttemptState, callback: Callable[[TqError | None], None]) -> None:
        """Send the attempt's values now, and then call ``callback`` with the error of any write that was rejected."""
        outbox = context.value_outbox
        assert outbox is not None
        if outbox.unsent or outbox.unacknowledged or outbox.callbacks:
            outbox.callbacks.append(callback)
            self._active[context] = outbox
            self.is_in_use = True
        else:
            callback(outbox.failure)

    def collect(self, now_ms: int) -> None:
        """Queue the writes that are due, and call the callbacks whose writes are stored."""
        self.is_in_use = False  # Clear first, so that a write added during collection sets it again.
        while self._new:
            context, outbox = self._new.popleft()
            self._active[context], outbox.is_watched = outbox, True
        for context, outbox in list(self._active.items()):
            if outbox.unacknowledged:
                continue
            # Callbacks whose writes were sent do not wait for later ones, which a busy thread could add forever.
            if not outbox.unsent:
                outbox.sent_for = len(outbox.callbacks)
            stored, outbox.callbacks = outbox.callbacks[: outbox.sent_for], outbox.callbacks[outbox.sent_for :]
            outbox.sent_for = 0
            for callback in stored:
                callback(outbox.failure)
            outbox.is_watched = False  # Clear first, so that a write added after the next line wakes the loop.
            if not outbox.unsent:
                del self._active[context]
                continue
            outbox.is_watched = True
            if outbox.callbacks or now_ms >= outbox.next_send_ms:
                outbox.next_send_ms, outbox.sent_for = now_ms + VALUES_MS, len(outbox.callbacks)
                for name in list(outbox.unsent):
                    outbox.unacknowledged += 1
                    self._enqueue(Pending(context, outbox.unsent.pop(name), outbox.acknowledge))
        if self._active:
            self.is_in_use = True

    def wake_ms(self) -> int | None:
        """Return when ``collect`` must next be called, or None if only a response can change anything."""
        return min(
            (
                0 if outbox.callbacks or not outbox.unsent else outbox.next_send_ms
                for outbox in self._active.values()
                if not outbox.unacknowledged
            ),
            default=None,
        )


class HeldLogs:
    """The delayed writes of stored logs, and the reads for which handlers are waiting in order to start."""

    def __init__(self, clock: Clock, enqueue: Callable[[dict[AttemptState, Pending]], None]) -> None:
        self.log_event: Callable[[str, dict[str, Any]], None] = lambda _event, _fields: None
        self.is_in_use = False  # Whether a write is delayed, or a read is awaited.
        self._clock = clock
        self._enqueue = enqueue
        self._awaited_until_ms: dict[Pending, int] = {}
        self._delayed: dict[AttemptState, tuple[ValueWrite, int]] = {}  # With the time at which to send each.
        self._warned: set[tuple[str, str]] = set()  # Task types and error codes.

    def add_write(self, context: AttemptState, request: WriteLog) -> None:
        earlier, due_ms = self._delayed.get(context) or (None, self._clock.monotonic_ms() + WRITE_DELAY_MS)
        write = request.write
        if earlier is not None and (write is None or write.number < earlier.number):
            write = earlier
        if write is not None:
            self._delayed[context], self.is_in_use = (write, 0 if request.is_last else due_ms), True

    def limit_wait(self, read: Pending) -> Pending:
        """Return the request to send for ``read``. If the response takes too long, the handler starts without it."""
        context = read.context
        deadline_ms = None if context.deadline is None else context.deadline * 1000 - self._clock.wall_ms()
        shares_ms = [round(ms * READ_WAIT_SHARE) for ms in (context.timeout_ms, deadline_ms) if ms is not None]
        self._awaited_until_ms[read] = self._clock.monotonic_ms() + min([READ_WAIT_MS, *shares_ms])
        self.is_in_use = True
        return Pending(context, read.request, partial(self._respond, read))

    def collect(self) -> None:
        """Queue the writes that are due, and release the handlers that have waited too long for a read."""
        now_ms, delayed = self._clock.monotonic_ms(), self._delayed
        for read, until_ms in list(self._awaited_until_ms.items()):
            if now_ms >= until_ms or read.context.cancelled:
                self._respond(read, None)
        due = {
            context: Pending(context, write, partial(self._warn, context))
            for context, (write, due_ms) in delayed.items()
            if due_ms <= now_ms
        }
        if due:
            for context in due:
                del delayed[context]
            self._enqueue(due)
        self.is_in_use = bool(delayed or self._awaited_until_ms)

    def wake_ms(self) -> int | None:
        """Return when ``collect`` must next be called, even if the worker is disconnected."""
        return min([*self._awaited_until_ms.values(), *[due_ms for _, due_ms in self._delayed.values()]], default=None)

    def _respond(self, read: Pending, result: list[list[Any]] | TqError | None) -> None:
        self._awaited_until_ms.pop(read, None)
        if isinstance(result, TqError):
            self._warn(read.context, result)
            result = None
        read.done(result)

    def _warn(self, context: AttemptState, error: TqError | None) -> None:
        if error is not None and (context.type, error.code) not in self._warned:
            self._warned.add((context.type, error.code))
            self.log_event(LOG_DROPPED_EVENT, {"id": context.id, "type": context.type, "error": error.message})
