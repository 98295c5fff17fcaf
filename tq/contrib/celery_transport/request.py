"""Celery's request, the object that its worker has for each task that it runs. Tasks may name a class of their own
(``Task.Request``), which is mixed with this one.

It tells the delivery what the message alone does not know: that it is acknowledged before its
end, how it failed, and when it is over.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery import exceptions
from celery.worker import request

from tq.contrib.celery_transport.consumer import Delivery
from tq.contrib.celery_transport.worker_hooks import ACTIVE_REQUESTS

CONTROL_EXCEPTIONS = (exceptions.Retry, exceptions.Ignore, exceptions.Reject)
"""What a task raises though it has not failed."""
PROCESS_LOST_ERRORS = (exceptions.WorkerLostError, SystemExit, KeyboardInterrupt)
"""The process of a task has ended."""
NON_FAILURE_EVENTS = ("task-succeeded", "task-retried")
"""What Celery may say of a task whose process was lost: it had stored its result before, or it is sent again."""


def unwrap_error(info: ExceptionInfo) -> BaseException:
    """What was raised, also in another process."""
    error: BaseException = info.exception
    if isinstance(error, ExceptionWithTraceback):
        error = error.exc
    return error


class Request(request.Request):
    def __init__(self, message: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(message, *args, **kwargs)
        self._delivery: Delivery | None = getattr(message, "delivery", None)
        if self._delivery is not None:
            ACTIVE_REQUESTS[self._delivery.grant.id] = self
            # Celery makes a class of this one, with an ``on_success`` of its own that does not call ours.
            self.on_success = self._wrap_on_success(super().__getattribute__("on_success"))

    def _wrap_on_success(self, on_success: Callable[..., None]) -> Callable[..., None]:
        def ended(*args: Any, **kwargs: Any) -> None:
            del self.on_success  # which holds this request
            try:
                on_success(*args, **kwargs)
            finally:
                self._finish_delivery()

        return ended

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        if self._delivery is not None:
            self._delivery.acks_early = not self.task.acks_late
        super().on_accepted(pid, time_accepted)

    def on_failure(self, exc_info: ExceptionInfo, send_failed_event: bool = True, return_ok: bool = False) -> None:
        error = unwrap_error(exc_info)
        if self._delivery is not None and not isinstance(error, CONTROL_EXCEPTIONS):
            self._delivery.error = type(error).__name__, str(error), str(exc_info.traceback)
            # Celery may acknowledge a task whose process was lost, and say after that what became of it.
            self._delivery.acks_early |= isinstance(error, PROCESS_LOST_ERRORS)
        try:
            super().on_failure(exc_info, send_failed_event, return_ok)
        finally:  # it may not reach the result backend
            self._finish_delivery()

    def send_event(self, type: str, **fields: Any) -> None:
        if self._delivery is not None and type in NON_FAILURE_EVENTS:
            self._delivery.error = None
        super().send_event(type, **fields)

    def terminate(self, pool: Any, signal: str | int | None = None) -> None:
        if self._delivery is not None and self.time_start:
            self._delivery.error = "Terminated", "the task was revoked while it was running", ""
        super().terminate(pool, signal)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        if self._delivery is not None and not soft:
            self._delivery.error = "TimeLimitExceeded", f"the task exceeded its time_limit of {timeout} s", ""
        try:
            super().on_timeout(soft, timeout)
        finally:
            if not soft:
                self._finish_delivery()

    def _finish_delivery(self) -> None:
        if self._delivery is not None:
            self._delivery.finish()


def create_request_cls(kind: type, *args: Any, **kwargs: Any) -> type:
    """In place of Celery's function of this name."""
    ours = Request if issubclass(Request, kind) else type(kind.__name__, (kind, Request), {})
    made: type = request.create_request_cls(ours, *args, **kwargs)
    return made
