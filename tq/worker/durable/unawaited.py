"""Finds the steps whose coroutine a task function has created, but has neither started nor closed."""

from __future__ import annotations

import inspect
from collections.abc import Coroutine
from types import CodeType, FrameType
from typing import Any, NamedTuple

from tq.runtime.discarded_result import call_location, is_result_kept
from tq.runtime.frames import module_of
from tq.worker.durable.branches import current_asyncio_tasks
from tq.worker.durable.call_sites import CallSite


class _Created(NamedTuple):
    coroutine: Coroutine[Any, Any, Any]
    name: str
    code: CodeType
    offset: int
    site: CallSite
    follows: object  # The previous coroutine's token, if that had not started when this one was created.


class UnstartedSteps:
    """The coroutines of steps that one call of a task function has created, and has not started yet."""

    def __init__(self) -> None:
        self.is_concurrent = False  # Whether another coroutine than the function's own has started an operation.
        self._created: dict[object, _Created] = {}
        self._latest: object = None
        self._used_sites: set[tuple[CodeType, int]] = set()

    def add(self, token: object, coroutine: Coroutine[Any, Any, Any], name: str, caller: FrameType) -> None:
        site = CallSite(module_of(caller), caller.f_code.co_filename, caller.f_lineno)
        follows = self._latest if self._latest in self._created else None
        self._created[token] = _Created(coroutine, name, *call_location(caller), site, follows)
        self._latest = token

    def note_start(self, token: object) -> None:
        if (created := self._created.pop(token, None)) is not None:
            self._used_sites.add((created.code, created.offset))

    def find_forgotten(self) -> _Created | None:
        """Return the first step that the function, which has returned, has evidently forgotten to await."""
        is_prepared: dict[object, bool] = {None: False}  # Whether a coroutine was created along with one that has run.
        for token, created in list(self._created.items()):
            is_prepared[token] = is_prepared.get(created.follows, True)
        unstarted = [
            created
            for token, created in list(self._created.items())
            if inspect.getcoroutinestate(created.coroutine) == inspect.CORO_CREATED
            and not (is_prepared.get(token) and self._may_be_alternative(created))
        ]
        if not unstarted:
            return None
        tasks = {task.get_coro(): task for task in current_asyncio_tasks()}
        forgotten = [
            created
            for created in unstarted
            if (
                not tasks[created.coroutine].cancelling() if created.coroutine in tasks else self._is_forgotten(created)
            )
        ]
        for created in forgotten:
            if created.coroutine not in tasks:
                created.coroutine.close()  # Python need not warn about it too.
        return next(iter(forgotten), None)

    def _may_be_alternative(self, created: _Created) -> bool:
        """Return whether the code may have stopped early in a list of calls, or cancelled the call's branch."""
        return self.is_concurrent or not is_result_kept(created.code, created.offset)

    def _is_forgotten(self, created: _Created) -> bool:
        if (created.code, created.offset) in self._used_sites:  # The code has stopped early in a list of calls.
            return False
        # A function that received the coroutine may have lost a race before it could await it.
        return not self.is_concurrent or is_result_kept(created.code, created.offset)
