"""The tasks and signals that a durable task can wait for, and the handling of broker outages during a wait."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, Protocol

from tq.app.durable.effects import pause
from tq.app.effects import Effects, client_call
from tq.app.interfaces import AppInterface
from tq.client import decode
from tq.client.ids import to_bytes
from tq.client.models import TaskInfo
from tq.client.operations.watches import PARTS_OUTCOME, Watch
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
            if wait_s and self.info is None:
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


def find_unfinished(sources: Iterable[Source], wait_s: float = 0) -> Effects[set[Source]]:
    """Return the unfinished tasks among ``sources``, and store the details of the finished ones if they fit the reply.

    With ``wait_s``, first wait that long for any of the tasks, which must then belong to one app. A task that does not
    exist does not count as unfinished.
    """
    by_app: dict[int, list[TaskSource]] = {}
    for source in sources:
        if isinstance(source, TaskSource) and source.info is None:
            by_app.setdefault(id(source.app), []).append(source)
    unfinished: set[Source] = set()
    for tasks in by_app.values():
        ids = [task.id for task in tasks]  # A concurrent request can change a source's ID.
        watch = Watch(ids)
        finished = yield from client_call(tasks[0].app, Client._wait_any, watch, wait_s)
        while watch.has_more:
            finished += yield from client_call(tasks[0].app, Client._wait_any, watch, 0)
        infos = {task.id: decode.task_info(task.view, task.log_index) for task in finished if task.view is not None}
        for task, task_id in zip(tasks, ids, strict=True):
            if task_id in watch.ids:
                unfinished.add(task)
            elif (info := infos.get(task_id)) is not None and info.replaced_by is None and task.info is None:
                task.info = info
    return unfinished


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
