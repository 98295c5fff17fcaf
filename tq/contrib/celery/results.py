"""Celery's ``AsyncResult`` and ``GroupResult`` for ``tq.contrib.celery``."""

import uuid
from collections.abc import Iterator, Sequence
from typing import Any, Final

from tq.app.app import App
from tq.app.handle import TaskHandle
from tq.app.workflows.handles import GroupHandle
from tq.client.ids import to_bytes
from tq.client.models import Submitted, TaskInfo
from tq.client.sync_client import Client
from tq.contrib.celery.emulation import CeleryEmulation
from tq.contrib.celery.errors import convert_error
from tq.errors import NotFound, RemoteError, TaskCancelled, TaskExpired, TaskFailed, TaskSkipped, WaitTimeout
from tq.model.enums import FINAL_STATE_NAMES, STATE_NAMES
from tq.model.views import AttemptError

PENDING, STARTED, RETRY, SUCCESS, FAILURE, REVOKED = "PENDING", "STARTED", "RETRY", "SUCCESS", "FAILURE", "REVOKED"
_STATES: Final = {
    **dict.fromkeys(STATE_NAMES, PENDING),
    **dict.fromkeys(FINAL_STATE_NAMES, REVOKED),
    "running": STARTED,
    "completed": SUCCESS,
    "dead": FAILURE,
}


class AsyncResult(CeleryEmulation):
    """A task handle with the interface of Celery's ``AsyncResult``. Its ``tq`` attribute is the ``TaskHandle``."""

    _celery_name = "AsyncResult"

    def __init__(self, app: App, handle: TaskHandle[Any], before: Sequence[TaskHandle[Any]] | None = None) -> None:
        """Wrap ``handle``. ``before`` lists the earlier tasks of its chain, and defaults to those of the handle."""
        self.tq = handle
        self._app = app
        self._predecessors = getattr(handle, "steps", [])[:-1] if before is None else before

    @property
    def id(self) -> str:
        """The task ID. ``task_id`` is an alias."""
        return self.tq.id

    task_id = id

    def __repr__(self) -> str:
        return f"<AsyncResult: {self.id}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AsyncResult) and self.id == other.id

    def __hash__(self) -> int:
        return hash(self.id)

    def get(self, timeout: float | None = None, propagate: bool = True) -> Any:
        """Wait for the task to finish and return its result.

        If the task failed, this raises the tq error that ``TaskHandle.result`` would raise. That error is also an
        instance of the task's own exception class, provided that the class's module is already imported.

        Args:
            timeout: The maximum number of seconds to wait. By default, there is no limit.
            propagate: If false, return the task's error instead of raising it.

        Raises:
            TimeoutError: The task did not finish in time. The error is also a ``WaitTimeout``.
        """
        try:
            return self.tq.result(timeout)
        except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
            raised = convert_error(error)
            if propagate:
                raise raised from error.remote
            return raised
        except WaitTimeout as error:
            raise convert_error(error) from None

    @property
    def parent(self) -> AsyncResult | None:
        """The result of the previous task in the chain, or None."""
        if not self._predecessors:
            return None
        return wrap_handle(self._app, self._predecessors[-1], self._predecessors[:-1])

    def _fetch_info(self) -> TaskInfo | None:
        try:
            return self.tq.status()
        except NotFound:
            return None

    @property
    def state(self) -> str:
        """The Celery state: PENDING, STARTED, RETRY, SUCCESS, FAILURE or REVOKED. An unknown task is PENDING."""
        info = self._fetch_info()
        if info is None:
            return PENDING
        # A scheduled task that has already had an attempt is waiting for its retry.
        if info.state == "scheduled" and info.attempt:
            return RETRY
        return _STATES[info.state]

    status = state

    def ready(self) -> bool:
        """Return whether the task has finished, successfully or not."""
        return self.state in (SUCCESS, FAILURE, REVOKED)

    def successful(self) -> bool:
        """Return whether the state is SUCCESS."""
        return self.state == SUCCESS

    def failed(self) -> bool:
        """Return whether the state is FAILURE."""
        return self.state == FAILURE

    @property
    def result(self) -> Any:
        """The task's return value or error, or None if it has not finished."""
        return self.get(timeout=0, propagate=False) if self.ready() else None

    @property
    def traceback(self) -> str | None:
        """The traceback of the last failed attempt, or None."""
        info = self._fetch_info()
        return None if info is None or not info.error else AttemptError.decode(info.error).traceback

    def revoke(self, terminate: bool = False, wait: bool = False, timeout: float | None = None) -> None:
        """Cancel the task.

        Args:
            terminate: Also stop tasks that are running. By default, they continue.
            wait: Wait for the cancellation to finish. This has no effect if a task is left running.
            timeout: The maximum number of seconds to wait. Defaults to 30.
        """
        running_to_spare, queued = ([], []) if terminate else self._list_unfinished()
        if not running_to_spare:  # Everything can be cancelled at once.
            self.tq.cancel(wait=(timeout or 30.0) if wait else None)
        elif queued:  # Let the running tasks continue, and cancel only those that have not started.
            self._app.client.cancel_many(queued)

    def _list_unfinished(self) -> tuple[list[str], list[str]]:
        """Return two lists of IDs: the running tasks, and the tasks that have not started yet.

        Both lists cover this result's own task and, if the result belongs to a chain, the chain's other steps.
        """
        steps = [step.id for step in reversed(getattr(self.tq, "steps", [])) if step.id != self.id]
        ids = [self.id, *steps]  # Later tasks come first, so that none starts because another was cancelled.
        states = self._app.client.states(ids)
        return (
            [id for id, state in zip(ids, states, strict=True) if state == "running"],
            [id for id, state in zip(ids, states, strict=True) if state in ("waiting", "scheduled", "pending")],
        )

    def forget(self) -> None:
        """Permanently delete a finished task and its result. Raises ``InvalidState`` if it has not finished."""
        self._app.client.purge(self.id)


def wrap_handle(app: App, handle: TaskHandle[Any], before: Sequence[TaskHandle[Any]] | None = None) -> AsyncResult:
    """Wrap a task handle in an ``AsyncResult``, or a group handle in a ``GroupResult``.

    ``before`` lists the earlier tasks of the handle's chain. By default, they are taken from the handle.
    """
    return (GroupResult if isinstance(handle, GroupHandle) else AsyncResult)(app, handle, before)


class GroupResult(AsyncResult):
    """A group handle with the interface of Celery's ``GroupResult``. Its ``tq`` attribute is the ``GroupHandle``."""

    _celery_name = "GroupResult"
    tq: GroupHandle[Any]

    def get(self, timeout: float | None = None, propagate: bool = True) -> Any:
        """Wait for the group to finish and return its members' results, in order.

        Args:
            timeout: The maximum number of seconds to wait. By default, there is no limit.
            propagate: If false, put each failed member's error in the list instead of raising.
        """
        if propagate:
            return super().get(timeout)
        # Build a second handle for the same group, which keeps failed members' errors in the results. It needs only the
        # ID from the submission.
        submitted = Submitted(to_bytes("id", self.id), "", None)
        try:
            handle: GroupHandle[Any] = GroupHandle(self._app, submitted, self._app.decode, [], [], failed="keep")
            return _convert_errors(handle.result(timeout))
        except WaitTimeout as error:
            raise convert_error(error) from None

    def join(self, timeout: float | None = None, propagate: bool = True) -> Any:
        """Wait for the group and return its members' results. This is the same as ``get``."""
        return self.get(timeout, propagate)

    def __iter__(self) -> Iterator[AsyncResult]:
        return iter(self.results)

    def __getitem__(self, place: int) -> AsyncResult:
        return self.results[place]

    def failed(self) -> bool:
        """Return whether any member has failed, even if others are still running."""
        return self.tq.progress().failed > 0

    def waiting(self) -> bool:
        """Return whether the group has not finished yet."""
        return not self.ready()

    def _list_unfinished(self) -> tuple[list[str], list[str]]:
        """Return the IDs of the running members and of the members that have not started, including nested ones."""
        running: list[str] = []
        queued: list[str] = []
        for info in _iter_nested_members(self._app.client, self.id):
            if not info.ended:
                (running if info.state == "running" else queued).append(info.id)
        return running, queued

    def completed_count(self) -> int:
        """Return the number of members that have completed successfully."""
        return self.tq.progress().members["completed"]

    def __len__(self) -> int:
        return self.tq.progress().total

    @property
    def results(self) -> list[AsyncResult]:
        """The result objects of the members, in order."""
        results = []
        for info in _iter_members(self._app.client, self.id):
            if info.step:  # An intermediate task of a chain has no place in the group's results.
                continue
            is_nested_group = info.members is not None
            handle = self._app.group(info.id) if is_nested_group else self._app.handle(info.id)
            results.append(wrap_handle(self._app, handle))
        return results


class EmptyGroupResult(GroupResult):
    """The result of a group without members. No broker stores that group, so this object has no ``tq`` attribute."""

    def __init__(self) -> None:
        self._id, self._predecessors = str(uuid.uuid4()), []

    @property
    def id(self) -> str:
        return self._id

    task_id = id

    @property
    def state(self) -> str:
        return SUCCESS

    status = state

    @property
    def results(self) -> list[AsyncResult]:
        return []

    def get(self, timeout: float | None = None, propagate: bool = True) -> Any:
        return []

    def failed(self) -> bool:
        return False

    def completed_count(self) -> int:
        return 0

    def revoke(self, terminate: bool = False, wait: bool = False, timeout: float | None = None) -> None:
        pass

    def forget(self) -> None:
        pass

    def __len__(self) -> int:
        return 0

    def __bool__(self) -> bool:
        return True

    def _fetch_info(self) -> None:
        return None


def _iter_members(client: Client, group: str) -> Iterator[TaskInfo]:
    """Yield the direct members of the group with the ID ``group``, fetching them page by page.

    ``parts=0`` omits optional data such as payloads and results.
    """
    cursor = None
    while True:
        page = client.group_members(group, parts=0, limit=1_000, cursor=cursor)
        yield from page.tasks
        cursor = page.cursor
        if cursor is None:
            return


def _iter_nested_members(client: Client, group: str) -> Iterator[TaskInfo]:
    for info in _iter_members(client, group):
        # Only a group has member counts, so this is a task.
        if info.members is None:
            yield info
        else:
            yield from _iter_nested_members(client, info.id)


def _convert_errors(value: Any) -> Any:
    """Convert each ``RemoteError`` in a group's results to the exception class that the task raised."""
    if isinstance(value, RemoteError):
        return convert_error(value)
    return list(map(_convert_errors, value)) if isinstance(value, list) else value
