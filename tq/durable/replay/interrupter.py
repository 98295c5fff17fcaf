"""Cancels an unwinding ``def`` function that has replayed its history and continues without making another call.

Such a function was cancelled in code outside its steps, for example in a loop that polls ``current().cancelled``.
``supervisor.py`` does the same for an ``async def`` function.
"""

import threading
from collections.abc import Callable
from typing import Any, Final

from tq.durable.replay.step_log import StepLog
from tq.util.interrupt_safe import Event, new_lock
lazy from tq.attempt.interrupt import cancel_interrupt, interrupt, release_leaked_locks

POLL_S: Final = 0.1
IDLE_POLLS_MAX: Final = 10  # Polls are counted instead of time, because a busy machine delays them like the function.


class Interrupter:
    """Watches one call of the function in the current thread."""

    def __init__(self, step_log: StepLog) -> None:
        self._log = step_log
        self._thread_id = threading.get_ident()
        self._lock = new_lock()  # The function's thread cannot leave `call` while it is being interrupted.
        self._is_over = Event()
        self._has_interrupted = False

    def call(self, function: Callable[[], Any]) -> Any:
        threading.Thread(target=self._watch, name="tq-unwinding", daemon=True).start()
        try:
            return function()
        finally:
            try:
                self._end()
            finally:  # The one interrupt can arrive during the first call.
                self._end()

    def _end(self) -> None:
        with self._lock:
            self._is_over.set()
        if self._has_interrupted:
            cancel_interrupt(self._thread_id)
            release_leaked_locks()

    def _watch(self) -> None:
        log, idle_polls, progress = self._log, 0, None
        assert log.unwinding is not None
        while not self._is_over.wait(POLL_S) and not log.unwinding.is_cancelled:
            with log.writer.lock:
                latest = log.call_count, log.writer.next_unsent_number
                is_idle = log.sequencer.is_at_rest and not log.is_working and log.is_cancellation_due
                idle_polls, progress = idle_polls + 1 if is_idle and latest == progress else 0, latest
                if idle_polls < IDLE_POLLS_MAX or log.is_stopping or log.context.cancelled:
                    continue
                log.unwinding.note_cancellation()
            with self._lock:
                if not self._is_over.is_set():
                    self._has_interrupted = True
                    interrupt(self._thread_id)
