"""Sends ``task_finished`` for the endings that a Django task's own code does not see.

Examples are a killed child process, a cancellation, a thread that ignores its timeout, and an error in middleware.
"""

import logging
import threading
from collections import deque
from typing import Final

import attrs
from django.db import connections
from django.tasks import signals, task_backends

from tq.calls.interfaces import AppInterface
from tq.contrib.django.attempt import Attempt, claim_signal
from tq.contrib.django.definition import DjangoDefinition
from tq.contrib.django.results import build_task_result
from tq.contrib.django.task_encoding import decode_arguments
from tq.errors import BrokerUnavailable, InvalidRequest, NotFound, PermissionDenied
from tq.worker.attempts.failure import INTERRUPTED, Failure
from tq.worker.middleware import Observer

ENDINGS_MAX: Final = 10_000
POLL_S: Final = 0.5
POLLS_MAX: Final = 7_200
TEST_WAIT_S: Final = 5.0

log: Final = logging.getLogger("tq.contrib.django")


@attrs.define
class _Ending:
    """An attempt that has ended. ``asks_broker`` means that only the broker can tell whether its task has finished."""

    definition: DjangoDefinition
    failure: Failure
    asks_broker: bool
    polls: int = 0


class LateSignals(Observer):
    """Worker middleware that sends the signal from a thread, because receivers must not block the event loop."""

    def __init__(self, app: AppInterface) -> None:
        self._app = app
        self._endings: deque[_Ending] = deque()
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None

    def ended_abnormally(self, failure: Failure) -> None:
        context, is_test = failure.context, self._app.has_client_override
        definition = self._app.definitions.get(context.type)
        # A test's broker cannot be polled in the background, because its clock is virtual.
        asks_broker = not is_test and (context.cancelled or failure.will_retry is None)
        may_be_final = asks_broker or failure.will_retry is False
        if not (isinstance(definition, DjangoDefinition) and may_be_final and claim_signal(context)):
            return
        with self._changed:
            if len(self._endings) >= ENDINGS_MAX:
                log.error("tq: cannot send task_finished for task %s: %d signals are waiting", context.id, ENDINGS_MAX)
                return
            self._endings.append(_Ending(definition, failure, asks_broker))
            self._changed.notify()
            if (thread := self._thread) is None:
                thread = threading.Thread(target=self._run, name="tq-django-signals", daemon=True)
                thread.start()
                self._thread = thread
        if is_test:
            thread.join(TEST_WAIT_S)

    def _run(self) -> None:
        while True:
            for _ in range(len(self._endings)):
                self._process(self._endings.popleft())
            with self._changed:
                if not self._endings:
                    self._thread = None
                    return
                self._changed.wait(POLL_S)

    def _process(self, ending: _Ending) -> None:
        """Send the signal if the attempt was the task's last, or queue the ending again if that is still open."""
        id = ending.failure.context.id
        try:
            if not ending.asks_broker:
                _send_failure(ending)
            elif not self._send_recorded_outcome(ending):
                ending.polls += 1
                if ending.polls < POLLS_MAX:
                    self._endings.append(ending)
                else:
                    log.error("tq: cannot send task_finished for task %s: no broker has reported its outcome", id)
            connections.close_all()
        except Exception:  # The remaining signals must still be sent.
            log.exception("tq: cannot send task_finished for task %s", id)

    def _send_recorded_outcome(self, ending: _Ending) -> bool:
        """Send the signal if the task has finished with this attempt. Return False if the broker has yet to decide."""
        definition, context = ending.definition, ending.failure.context
        try:
            info = self._app.client.get(context.id, linearizable=True)
        except BrokerUnavailable:
            return False
        except NotFound, PermissionDenied:  # The task was purged, or the worker's API key may not read it.
            if ending.failure.will_retry is False:
                _send_failure(ending)
            return True
        if info.fence != context.fence:
            return True
        if info.ended_at is not None:
            result = build_task_result(info, definition.alias, definition.codec)
            signals.task_finished.send_robust(type(task_backends[definition.alias]), task_result=result)
        return info.state != "running"


def _send_failure(ending: _Ending) -> None:
    definition, failure = ending.definition, ending.failure
    try:
        args, kwargs = decode_arguments(failure.payload, failure.context.content_type, definition.codec)
    except InvalidRequest, OSError:  # The unreadable payload may be the failure that is being reported.
        args, kwargs = [], {}
    attempt = Attempt(definition.task, definition.alias, failure.context, args, kwargs)
    if failure.type == INTERRUPTED:
        attempt.fail("tq.TaskCancelled", failure.message)
    else:
        attempt.fail("tq.TaskFailed", f"{failure.type}: {failure.message}")
    attempt.send(signals.task_finished)
