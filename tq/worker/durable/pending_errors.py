"""An index that quickly finds the unhandled step errors that a branch (``branches.py``) has seen.

Every step call asks for those errors. If thousands of concurrent branches fail, examining each error for each call
would take minutes. Each error is therefore listed under its *clues*: the branches, tasks, nurseries and stack frames
through which it can reach other code. Only errors that share a clue with the calling branch are examined. The clues
must cover every case in which ``errors_seen_by`` returns an error.

Python does not report when an exception is raised again, so one cost remains linear in the number of errors: each query
checks which tracebacks have been replaced. That loop runs in C, and trio's errors do not need it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator
from itertools import compress
from operator import attrgetter, is_not
from types import TracebackType
from typing import Any, Final

from tq.runtime.frames import current_frames
from tq.worker.durable.branches import (
    Branch,
    PendingError,
    ancestry,
    errors_seen_by,
    find_starter,
    traceback_frames,
    waiting_asyncio_tasks,
    was_reraised_elsewhere,
)

_get_traceback: Final = attrgetter("error.__traceback__")
_BELOW: Final = "below"  # The clue `(_BELOW, branch)` lists the errors that may propagate up to that branch.


class PendingErrors:
    """The errors that the task function has not handled yet, oldest first. Use it only under the step log's lock."""

    def __init__(self) -> None:
        # The clues of each error, and the errors under each clue.
        self._clues: dict[PendingError, set[Hashable]] = {}
        self._by_clue: dict[Hashable, set[PendingError]] = {}
        # The traceback that each error from asyncio or a thread had when it was last indexed.
        self._tracebacks: dict[PendingError, TracebackType | None] = {}
        # The nurseries that contain an error, by the trio task that opened them.
        self._nurseries: defaultdict[Any, set[Any]] = defaultdict(set)
        # The keys that are sets of asyncio tasks. Each set holds the tasks that existed when an error was raised. Any
        # task outside the set started later, and may have seen that error.
        self._task_snapshots: set[frozenset[Any]] = set()
        # For each asyncio task that was waiting for a failed branch, the sets of tasks that existed at those failures.
        # The key `(waiting task, set)` lists the errors for the newer tasks that the waiting task starts.
        self._snapshots_by_waiter: defaultdict[Any, set[frozenset[Any]]] = defaultdict(set)

    def __len__(self) -> int:
        return len(self._clues)

    def __iter__(self) -> Iterator[PendingError]:
        return iter(self._clues)

    def append(self, pending: PendingError) -> None:
        """Add an error, and index it under its clues.

        On trio, those are the failed task and its enclosing nurseries. Otherwise, they are the failed branch, its
        ancestors, the tasks that await it, and the frames in the traceback.
        """
        self._clues[pending] = set()
        task = pending.branch.task
        if hasattr(task, "parent_nursery"):  # Only trio tasks have this attribute.
            self._list_under(pending, task)
            for child in _trio_ancestry(task):
                if (nursery := child.parent_nursery) is not None:
                    self._list_under(pending, nursery)
                    # Let the task that opened this nursery find the error once the nursery has exited.
                    self._nurseries[nursery.parent_task].add(nursery)
            return
        self._list_under(pending, pending.branch)
        for ancestor in ancestry(pending.branch):
            self._list_under(pending, (_BELOW, ancestor))
        for waiting_task in pending.waiting_tasks:
            self._list_under(pending, waiting_task)
            self._list_under(pending, (waiting_task, pending.existing_tasks))
            self._snapshots_by_waiter[waiting_task].add(pending.existing_tasks)
        self._list_by_traceback(pending)

    def remove(self, pending: PendingError) -> None:
        """Remove a handled error from every index key (clue) under which it is listed."""
        self._tracebacks.pop(pending, None)
        for clue in self._clues.pop(pending):
            self._by_clue[clue].remove(pending)
            if not self._by_clue[clue]:
                del self._by_clue[clue]
        for waiting_task in pending.waiting_tasks:
            if waiting_task not in self._by_clue:
                self._snapshots_by_waiter.pop(waiting_task, None)
            elif (waiting_task, pending.existing_tasks) not in self._by_clue:
                self._snapshots_by_waiter[waiting_task].discard(pending.existing_tasks)

    def seen_by(self, branch: Branch) -> list[PendingError]:
        """Return what ``errors_seen_by`` would return for all errors. ``branch`` must represent the caller."""
        tracebacks = self._tracebacks
        # An error that was raised again has a new traceback, and must be indexed again. ``compress`` and ``map`` select
        # those errors without a slow Python loop.
        for pending in list(
            compress(tracebacks, map(is_not, map(_get_traceback, tracebacks), tracebacks.values(), strict=False))
        ):
            self._list_by_traceback(pending)
        candidates = {pending for clue in self._clues_of(branch) for pending in self._by_clue.get(clue, ())}
        seen = errors_seen_by(branch, sorted(candidates, key=lambda pending: pending.sequence))
        # If the caller has seen a cancellation, any of the errors may have caused it, so all of them count as seen.
        return list(self) if any(pending.is_cancelled for pending in seen) else seen

    def _list_under(self, pending: PendingError, clue: Hashable) -> None:
        self._clues[pending].add(clue)
        self._by_clue.setdefault(clue, set()).add(pending)

    def _list_by_traceback(self, pending: PendingError) -> None:
        """Index an error from asyncio or a thread under each stack frame in its traceback.

        Code that runs in one of those frames may have caught the error.
        """
        # Raising the error again replaces its traceback. Keep this one, so that such a change can be detected.
        self._tracebacks[pending] = pending.error.__traceback__
        for frame in traceback_frames(pending.error):
            self._list_under(pending, frame)
        if was_reraised_elsewhere(pending):
            # The error was raised again outside the task or thread that failed, so any task that started later may have
            # seen it. The key is the set of tasks that existed before, and matches every task outside that set. An
            # error from a thread gets the empty set, which matches all callers.
            snapshot = frozenset() if pending.branch.task is None else pending.existing_tasks
            self._list_under(pending, snapshot)
            self._task_snapshots.add(snapshot)

    def _clues_of(self, branch: Branch) -> Iterator[Hashable]:
        """Yield the clues of all errors that may have reached ``branch``, which must represent the caller.

        Clues that no longer have errors are discarded on the way.
        """
        yield _BELOW, branch
        yield from ancestry(branch)
        # The caller's stack frames are searched only until the caller has called its first step.
        if not branch.has_called_step:
            yield from current_frames()
            waiting_tasks = waiting_asyncio_tasks()
            for waiter in waiting_tasks:
                for tasks in self._snapshots_by_waiter.get(waiter, ()):
                    if branch.task not in tasks and find_starter(waiting_tasks, tasks) is waiter:
                        yield waiter, tasks
        # Each snapshot holds the tasks that existed when an error was raised. A task outside it started later.
        self._task_snapshots = {tasks for tasks in self._task_snapshots if tasks in self._by_clue}
        yield from [tasks for tasks in self._task_snapshots if branch.task not in tasks]
        # A thread counts as the task that started it.
        nearest_task = next((ancestor.task for ancestor in ancestry(branch) if ancestor.task is not None), None)
        # Only trio tasks have this attribute.
        if not hasattr(nearest_task, "parent_nursery"):
            yield nearest_task
            return
        for task in _trio_ancestry(nearest_task):
            yield task
            if task in self._nurseries:
                nurseries = {nursery for nursery in self._nurseries[task] if nursery in self._by_clue}
                self._nurseries[task] = nurseries
                # A nursery raises its tasks' errors only when it exits.
                yield from nurseries.difference(task.child_nurseries)


def _trio_ancestry(task: Any) -> Iterator[Any]:
    while task is not None:
        yield task
        task = None if task.parent_nursery is None else task.parent_nursery.parent_task
