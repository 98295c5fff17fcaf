"""A subclass of Celery's ``Request``, the object that a Celery worker creates for each task that it runs.

It records on the delivery what the message cannot show: whether the task is acknowledged early, how it failed, and when
it has finished. A task's own ``Task.Request`` class is mixed with this one.
"""

from collections.abc import Callable
from typing import Any

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery import exceptions
from celery.worker import request, state

from tq.contrib.celery_transport.consumer import Delivery
from tq.contrib.celery_transport.worker_hooks import ACTIVE_REQUESTS

NON_FAILURE_EXCEPTIONS = (exceptions.Retry, exceptions.Ignore, exceptions.Reject)
"""The exceptions that a task raises without having failed."""
PROCESS_LOST_ERRORS = (exceptions.WorkerLostError, SystemExit, KeyboardInterrupt)
"""The exceptions that mean that a task's process has exited."""
NON_FAILURE_EVENTS = ("task-succeeded", "task-retried")
"""Events that Celery may send after a task's process was lost, if the result was stored or the task is retried."""


def unwrap_error(info: ExceptionInfo) -> BaseException:
    """Return the exception that a task raised, unwrapping it if it came from another process."""
    error: BaseException = info.exception
    if isinstance(error, ExceptionWithTraceback):
        error = error.exc
    return error


def check_request(received: request.Request) -> None:
    """Raise TypeError or ValueError for the malformed fields that Celery reads only after it has accepted a task.

    An invalid time limit would then stop the worker, and invalid keyword arguments would count as a success.
    """
    hard, soft = received.time_limits
    try:
        float(hard or 0), float(soft or 0)
    except TypeError, ValueError:
        raise ValueError(f"the time limits must be numbers of seconds, but are {hard!r} and {soft!r}") from None
    if not hasattr(received.kwargs, "items"):
        raise TypeError("the keyword arguments are not a mapping")


class Request(request.Request):
    """A Celery request that records a task's progress on its *delivery*, from which tq reports the task's outcome."""

    is_cancelled_in_tq = False

    def __init__(self, message: Any, *args: Any, **kwargs: Any) -> None:
        """Create the request. ``_delivery`` is tq's record of the task, or None if another broker sent it."""
        self._delivery: Delivery | None = getattr(message, "delivery", None)
        try:
            super().__init__(message, *args, **kwargs)
        except exceptions.InvalidTaskError as error:
            if self._delivery is not None:
                message.record_decoding_error(error)
            raise
        if self._delivery is not None:
            check_request(self)
            # Register the request under its tq task ID, so that a cancellation in tq can find and terminate it.
            ACTIVE_REQUESTS[self._delivery.grant.id] = self
            # Celery subclasses this class with an ``on_success`` that does not call the inherited method. An override
            # would never run, so wrap the method on the instance instead.
            self.on_success = self._wrap_on_success(super().__getattribute__("on_success"))

    def _wrap_on_success(self, on_success: Callable[..., None]) -> Callable[..., None]:
        """Wrap Celery's ``on_success`` so that the tq task is marked as finished afterwards, even if it raises."""

        def wrapper(*args: Any, **kwargs: Any) -> None:
            del self.on_success  # This wrapper is stored on the request and refers to it. Break that cycle.
            try:
                on_success(*args, **kwargs)
            finally:
                self._finish_delivery()

        return wrapper

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """Note whether Celery acknowledges this task before running it, and let Celery handle the task's start.

        tq normally reports a task's outcome to the broker when Celery acknowledges it. After an early acknowledgement,
        tq must instead wait until the task has finished.
        """
        if self._delivery is not None:
            self._delivery.acks_early = not self.task.acks_late
        super().on_accepted(pid, time_accepted)

    def on_failure(self, exc_info: ExceptionInfo, send_failed_event: bool = True, return_ok: bool = False) -> None:
        """Note the task's error for the tq broker, let Celery handle the failure, and mark the task as finished."""
        error = unwrap_error(exc_info)
        if self._delivery is not None and not isinstance(error, NON_FAILURE_EXCEPTIONS):
            self._delivery.error = type(error).__name__, str(error), str(exc_info.traceback)
            # If the task's process died, Celery may acknowledge the task before it reports the outcome. Treat that as
            # an early acknowledgement, so that tq waits for the outcome.
            self._delivery.acks_early |= isinstance(error, PROCESS_LOST_ERRORS)
        try:
            super().on_failure(exc_info, send_failed_event, return_ok)
        finally:  # The result backend may be unreachable.
            self._finish_delivery()

    def send_event(self, type: str, **fields: Any) -> None:
        """Send a Celery monitoring event.

        If the task's process died, an error has been noted for reporting to the tq broker. Celery may then find that
        the task succeeded after all, or retry it. The event that announces this clears the error.
        """
        if self._delivery is not None and type in NON_FAILURE_EVENTS:
            self._delivery.error = None
        super().send_event(type, **fields)

    def revoked(self) -> bool:
        """Discard a prefetched task that was cancelled in tq, even if this worker missed Celery's broadcast."""
        if self._delivery is not None and self.is_cancelled_in_tq and not self.time_start:
            state.revoked.add(self.id)
            # Without an error, the acknowledgement would complete the task.
            self._delivery.error = "Revoked", "the task was revoked before it started", ""
        return bool(super().revoked())

    def terminate(self, pool: Any, signal: str | int | None = None) -> None:
        """Terminate the task. If it has started, record an error so that tq does not store it as completed."""
        if self._delivery is not None and self.time_start:
            self._delivery.error = "Terminated", "the task was revoked while it was running", ""
        super().terminate(pool, signal)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """Let Celery handle an exceeded time limit.

        A hard limit ends the task. In that case, also note the error and mark the task as finished, so that the failure
        is reported to the tq broker.
        """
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


def create_request_cls(base: type, *args: Any, **kwargs: Any) -> type:
    """Build a task's request class as Celery's function of this name does, but with tq's ``Request`` mixed in.

    ``base`` is the request class that the task asks for. If that is Celery's own class, tq's subclass replaces it. A
    custom class is combined with tq's.
    """
    mixed = Request if issubclass(Request, base) else type(base.__name__, (base, Request), {})
    request_class: type = request.create_request_cls(mixed, *args, **kwargs)
    return request_class
