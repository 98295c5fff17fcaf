"""The tasks and signals that a durable task can wait for, and the handling of broker outages during a wait."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from tq.app.durable.effects import pause
from tq.app.effects import Effects, client_call
from tq.app.interfaces import AppInterface
from tq.client.ids import to_bytes
from tq.client.models import TaskInfo
from tq.client.operations.tasks import PARTS_OUTCOME
from tq.client.sync_client import Client
from tq.errors import BrokerUnavailable, NotFound, WaitTimeout
from tq.worker.durable.step_log import StepLog

OUTAGE_PAUSE_S: Final = 0.25


class Source(Protocol):
    """An awaited task or signal, which becomes ready at the log time at which it finishes or arrives."""

    @property
    def app(self) -> AppInterface | None:
        """The app through which the source contacts the broker, or None if it uses the worker's connection."""

    @property
    def signal_name(self) -> str | None:
        """The name of the signal that must wake the task if it is suspended, or None."""

    def peek(self, wait_s: float) -> Effects[int | None]:
        """Return the cluster time in milliseconds at which the awaited task finished or the signal arrived.

        A signal stays available, because this only looks at it. Return None if the broker reports that nothing has
        happened within ``wait_s``. A request that times out proves nothing, so it must not result in None.
        """


class TaskSource:
    """An awaited task, group or promise, which is ready when it has finished."""

    signal_name = None

    def __init__(self, app: AppInterface, id: bytes, *, is_own: bool = False) -> None:
        self.app = app
        self.id = id  # This changes to the replacement's ID if `Debounce` replaces the task.
        self.is_own = is_own  # The waiting task submitted this task, so they are cancelled together.
        self.info: TaskInfo | None = None  # The finished task. None if it is unfinished or does not exist.

    def peek(self, wait_s: float) -> Effects[int | None]:
        """Return the log time at which the task finished, or None if it is still unfinished after ``wait_s``.

        A task that was replaced through debouncing is followed to its replacement. A task that does not exist counts as
        finished at time 0, so that the wait ends and reports the error.
        """
        try:
            if wait_s:
                with suppress(WaitTimeout):
                    self.info = yield from client_call(self.app, Client.wait, self.id, wait_s)
            while self.info is None:
                info = yield from client_call(self.app, Client.get, self.id, parts=PARTS_OUTCOME)
                if info.replaced_by is not None:
                    self.id = to_bytes("id", info.replaced_by)
                elif info.ended:
                    self.info = info
                else:
                    return None
        except NotFound:
            return 0
        return round((self.info.ended_at or 0) * 1000)


def retry_during_outages[T](step_log: StepLog, request: Callable[[], Effects[T]]) -> Effects[T]:
    """Perform an idempotent request, and repeat it for as long as no broker responds.

    Between tries, ``check_open`` raises if the task has been cancelled or is stopping, which ends the loop.
    """
    while True:
        try:
            return (yield from request())
        except BrokerUnavailable:
            step_log.check_open()
        yield pause(step_log, OUTAGE_PAUSE_S)
        step_log.check_open()
