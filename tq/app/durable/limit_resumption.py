"""Ends the delay of a step that has paused a limit when an operator resumes that limit.

The broker wakes a suspended task itself (``tq/statemachine/limits/rejected_calls.py``). A running task has to ask.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tq.app.durable.effects import pause
from tq.app.effects import Effect, Effects
from tq.worker.attempts.charges import charges_of
from tq.worker.attempts.limit_requests import Acquired
from tq.worker.durable.step_log import StepLog

POLL_MS: Final = 1_000


class Resumption:
    """A ``Source`` that is ready once the limit that the task paused last has been resumed."""

    app = None
    signal_name = None

    def __init__(self, step_log: StepLog) -> None:
        self._step_log = step_log
        self._next_poll_ms: int | None = step_log.now_ms + POLL_MS

    def peek(self, wait_s: float) -> Effects[int | None]:
        step_log, charges = self._step_log, charges_of(self._step_log.context)
        if wait_s:
            yield pause(step_log, wait_s)
        if self._next_poll_ms is None or step_log.now_ms < self._next_poll_ms:
            return None
        request = charges.acquire(charges.create_charge(()), "", 0, is_idle=False)
        response = yield Effect(partial(request.wait, step_log.context), request.await_value)
        if not isinstance(response, Acquired):  # The cluster's log format is too old, or the attempt is ending.
            self._next_poll_ms = None
            return None
        self._next_poll_ms = step_log.now_ms + POLL_MS
        return step_log.log_ms if response.is_granted else None

    def wait_in_worker(self, wake_ms: int) -> Effects[None]:
        """Wait for the resumption or the log time ``wake_ms``, without letting the task be suspended."""
        while (remaining_ms := wake_ms - self._step_log.log_ms) > 0 and not self._step_log.context.cancelled:
            if (yield from self.peek(min(remaining_ms, POLL_MS) / 1000)) is not None:
                return
