"""An index of unhandled step errors, which finds those that a branch has seen without examining all of them.

Every step call asks which errors its branch has seen (``branches.py``). If thousands of concurrent branches fail,
examining each error for each call would take minutes. Each error is therefore listed under *clues*: the branches,
tasks, nurseries and stack frames through which it can reach other code. Only errors that share a clue with the calling
branch are examined. The clues must cover every case in which ``errors_seen_by`` returns an error.

Python does not report when an exception is raised again, so one cost remains linear in the number of errors: each
query checks which tracebacks have been replaced. That loop runs in C, and trio's errors do not need it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator
from itertools import compress
from operator import attrgetter, is_not
from types import TracebackType
from typing import Any, Final

from tq.worker.durable.branches import (
    Branch,
    PendingError,
    ancestry,
    current_frames,
    errors_seen_by,
    traceback_frames,
    was_reraised_elsewhere,
)

_get_traceback: Final = attrgetter("error.__traceback__")
_BELOW: Final = "below"  # The clue `(_BELOW, branch)` lists the errors that may propagate up to that branch.


class PendingErrors:
    """The errors that the task function has not handled yet, oldest first. Use it only under the step log's lock."""

    def __init__(self) -> None:
        self._clues: dict[PendingError, set[Hashable]] = {}
        self._by_clue: dict[Hashable, set[PendingError]] = {}
        # The traceback from which the clues of each error from asyncio or a thread were last derived.
        self._tracebacks: dict[PendingError, TracebackType | None] = {}
        # The nurseries that contain an error, by the trio task that opened them.
        self._nurseries: defaultdict[Any, set[Any]] = defaultdict(set)
        # The sets of asyncio tasks that are clues. Such a clue applies to every branch whose task is not in the set.
        self._task_snapshots: set[frozenset[Any]] = set()

    def __len__(self) -> int:
        return len(self._clues)

    def __iter__(self) -> Iterator[PendingError]:
        return iter(self._clues)

    def append(self, pending: PendingError) -> None:
        """Add the newest error."""
        self._clues[pending] = set()
        task = pending.branch.task
        if hasattr(task, "parent_nursery"):  # Only trio tasks have this attribute.
            self._list_under(pending, task)
            for child in _trio_ancestry(task):
                if (nursery := child.parent_nursery) is not None:
                    self._list_under(pending, nursery)
                    self._nurseries[nursery.parent_task].add(nursery)
            return
        self._list_under(pending, pending.branch)
        for ancestor in ancestry(pending.branch):
            self._list_under(pending, (_BELOW, ancestor))
        for waiting_task in pending.waiting_tasks:
            self._list_under(pending, waiting_task)
        self._list_by_traceback(pending)

    def remove(self, pending: PendingError) -> None:
        """Remove an error that has been handled."""
        self._tracebacks.pop(pending, None)
        for clue in self._clues.pop(pending):
            self._by_clue[clue].remove(pending)
            if not self._by_clue[clue]:
                del self._by_clue[clue]

    def seen_by(self, branch: Branch) -> list[PendingError]:
        """Return the same errors as ``errors_seen_by`` would for the whole list. ``branch`` must be the caller's."""
        tracebacks = self._tracebacks
        for pending in list(compress(tracebacks, map(is_not, map(_get_traceback, tracebacks), tracebacks.values()))):
            self._list_by_traceback(pending)
        candidates = {pending for clue in self._clues_of(branch) for pending in self._by_clue.get(clue, ())}
        seen = errors_seen_by(branch, sorted(candidates, key=lambda pending: pending.sequence))
        # Any error may have caused a cancellation, including one that is not a candidate.
        return list(self) if any(pending.is_cancelled for pending in seen) else seen

    def _list_under(self, pending: PendingError, clue: Hashable) -> None:
        self._clues[pending].add(clue)
        self._by_clue.setdefault(clue, set()).add(pending)

    def _list_by_traceback(self, pending: PendingError) -> None:
        """List an error from asyncio or a thread under the clues that its current traceback gives."""
        self._tracebacks[pending] = pending.error.__traceback__
        for frame in traceback_frames(pending.error):
            self._list_under(pending, frame)
        if was_reraised_elsewhere(pending):
            # Any branch that started later may have seen the error. If it came from a thread, so may any other branch.
            snapshot = frozenset() if pending.branch.task is None else pending.existing_tasks
            self._list_under(pending, snapshot)
            self._task_snapshots.add(snapshot)

    def _clues_of(self, branch: Branch) -> Iterator[Hashable]:
        """Yield the clues of all errors that the calling branch may have seen."""
        yield _BELOW, branch
        yield from ancestry(branch)
        if not branch.has_called_step:
            yield from current_frames()
        self._task_snapshots = {tasks for tasks in self._task_snapshots if tasks in self._by_clue}
        yield from [tasks for tasks in self._task_snapshots if branch.task not in tasks]
        # A thread counts as the task that started it.
        nearest_task = next((ancestor.task for ancestor in ancestry(branch) if ancestor.task is not None), None)
        if not hasattr(nearest_task, "parent_nursery"):
            yield nearest_task
            return
        for task in _trio_ancestry(nearest_task):
            yield task
            if task in self._nurseries:
                nurseries = {nursery for nursery in self._nurseries[task] if nursery in self._by_clue}
                self._nurseries[task] = nurseries
                yield from nurseries.difference(task.child_nurseries)  # An open nursery holds its errors back.


def _trio_ancestry(task: Any) -> Iterator[Any]:
    """Yield a trio task and then the tasks above it in trio's task tree."""
    while task is not None:
        yield task
        task = None if task.parent_nursery is None else task.parent_nursery.parent_task
