"""Fetches the results of the next handles along with one result, if a program reads its handles in order.

Each handle is linked to the next one that its thread or coroutine created. A read passes a *window* to the next handle.
If that handle then needs a request, the results of that many further handles are fetched too. The window follows the
number of results that were ready, so a slow task costs one small extra request. Concurrent reads have no window,
because each has started before its predecessor ended.

Only completed tasks are kept, since any other outcome can still change through a retry. A kept result is used once.
"""

import weakref
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from tq import limits
from tq.calls.effects import Effects, client_call
from tq.calls.interfaces import AppInterface
from tq.client import decode
from tq.client.base import ClientBase
from tq.client.models import TaskInfo
from tq.client.operations.watches import FinishedTask
from tq.client.sync_client import Client
from tq.errors import TqError

WINDOW_MIN: Final = 4
GROWTH: Final = 4
TIMEOUT_S: Final = 1.0

# The links are weak, because one old handle would otherwise retain all later ones.
_LAST: Final[ContextVar[weakref.ref[ReadAhead] | None]] = ContextVar("tq_last_handle", default=None)


class ReadAhead:
    """One handle's link, window and fetched result. Threads may race on it, which costs at most a request."""

    next: weakref.ref[ReadAhead] | None = None
    window = 0
    fetched: FinishedTask | None = None
    is_offered = False  # Whether a reply has included the task, even if its outcome was not kept.
    is_read = False

    def __init__(self, app: AppInterface, id: bytes) -> None:
        self.app = app
        self.id = id

    def link(self) -> None:
        """Make this handle the successor of the one that the caller created last."""
        link, last = weakref.ref(self), _LAST.get()
        if last is not None and (previous := last()) is not None and previous.app is self.app:
            previous.next = link
        _LAST.set(link)

    def keep(self, task: FinishedTask) -> None:
        self.is_offered = True
        if task.view is not None and task.view["state"] == "completed":
            self.fetched = task

    def take(self) -> TaskInfo | None:
        """Start a read, and return the completed task if it has been fetched. Otherwise, call ``fetch`` afterwards."""
        task, self.fetched, self.is_read = self.fetched, None, True
        if task is None or task.view is None:
            return None
        self._pass_window(self.window)
        return decode.task_info(task.view, task.log_index)

    def fetch(self, seconds_left: float | None = None) -> Effects[None]:
        """Fetch the results in this handle's window, after its own task has finished."""
        window, self.window = self.window, 0
        if self.is_offered:  # The same reply has covered the next handles.
            self._pass_window(window)
            return
        timeout = TIMEOUT_S if seconds_left is None else min(seconds_left, TIMEOUT_S)
        app, finished = self.app, []
        successors = self._list_successors(window) if timeout > 0 else {}
        if successors and (not app.has_client_override or isinstance(app.client, ClientBase)):
            with suppress(TqError):  # The caller has its result, and the next read reports any lasting error.
                finished = yield from client_call(app, Client._read_finished, [*successors], timeout)
        for task in finished:
            successors[task.id].keep(task)
        self._pass_window(GROWTH * len(finished))

    def _list_successors(self, count: int) -> dict[bytes, ReadAhead]:
        successors, each = {}, self
        for _ in range(count):
            if (following := each.successor) is None:
                break
            each = following
            if not each.is_read and not each.is_offered:
                successors[each.id] = each
        return successors

    def _pass_window(self, window: int) -> None:
        if (successor := self.successor) is not None and not successor.is_read:
            successor.window = min(max(window, WINDOW_MIN), limits.WATCH_REPLY_TASKS_MAX)

    @property
    def successor(self) -> ReadAhead | None:
        return None if self.next is None else self.next()
