"""Replays a step whose function caught a cancellation on asyncio, and then returned a value or raised another error.

Asyncio raises a cancellation only once, so the caller receives the step's outcome. A replay does not run the function,
and the same cancellation would reach the caller instead. The step's record therefore notes that the function *absorbed*
it, and a replay absorbs it too.

Trio needs none of this. It raises the cancellation again when the outcome is delivered, and that is recorded.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Generator
from typing import Any

from tq.model.step_record import Kind
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.worker.durable.history import Entry


class CancellationWatch:
    """An awaitable that wraps a step's coroutine on asyncio, and observes the cancellations that it receives.

    The task's count of cancellation requests is not enough, because the function may call ``uncancel``.

    Attributes:
        has_caught: Whether a cancellation was raised in the coroutine, and did not propagate out of it.
        pending_requests: How many of the requests behind those cancellations the coroutine has left pending.
    """

    def __init__(self, awaitable: Awaitable[Any]) -> None:
        self.has_caught = False
        self.pending_requests = 0
        self._awaitable = awaitable

    def __await__(self) -> Generator[Any, Any, Any]:
        cancelled, task = sys.modules["asyncio"].CancelledError, current_loop_task()
        requests_before = task.cancelling()
        iterator = self._awaitable.__await__()
        resume: Any = iterator.send
        argument: Any = None
        try:
            while True:
                future = resume(argument)
                try:
                    resume, argument = iterator.send, (yield future)
                except BaseException as error:  # noqa: BLE001 - it is raised in the coroutine
                    self.has_caught |= isinstance(error, cancelled)
                    # Drop this frame, or it would follow the function's own and count as the error's location.
                    BaseException.with_traceback(error, error.__traceback__ and error.__traceback__.tb_next)
                    resume, argument = iterator.throw, error
        except StopIteration as stop:
            return stop.value
        except cancelled:
            self.has_caught = False
            raise
        finally:
            if self.has_caught:
                self.pending_requests = max(0, task.cancelling() - requests_before)


def absorb_again(entry: Entry | None, error: BaseException, absorbed_count: int) -> bool:
    """Return whether a replayed call must ignore ``error``, after it has ignored ``absorbed_count`` cancellations."""
    if entry is None or entry.step.absorbed_cancellations is None or entry.step.kind is Kind.CUT:
        return False
    if current_loop_library() != "asyncio" or not isinstance(error, sys.modules["asyncio"].CancelledError):
        return False
    if entry.step.absorbed_cancellations:
        # A step without an outcome continues in this run, so further cancellations are new.
        return entry.end_order is not None or absorbed_count < entry.step.absorbed_cancellations
    # The function withdrew the request, or it only had a timeout of its own. In the second case, only new events can
    # cancel the call: those of a retry, or those that arrive before the step has an outcome.
    if entry.failed_attempt is not None or entry.end_order is None:
        return False
    current_loop_task().uncancel()
    return True
