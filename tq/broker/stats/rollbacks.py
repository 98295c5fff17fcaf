"""Counts rollbacks apart from other dead tasks, and finds the task types that only roll back.

A program that raises ``Fatal`` for a revoked credential rolls back every order, which must not pass for business as
usual. Completed tasks can be purged immediately, so each node notes in memory when each type last completed.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

from tq import limits
from tq.model.enums import EventKind
from tq.statemachine.apply import StateMachine
from tq.statemachine.event_batch import EventRun
from tq.statemachine.results import ApplyResult
from tq.statemachine.tasks.task import read_task
from tq.statemachine.views.failures import FailureGroup, has_chosen_rollback
from tq.store.txn import ReadTxn

RECENT_MS: Final = limits.HOUR_MS
ROLLBACKS_MIN: Final = 10
"""A type is a problem if it has this many recent rollbacks, and no recent completion."""
_COMPLETED: Final = int(EventKind.COMPLETED)


def count_rollbacks(txn: ReadTxn, applied: ApplyResult, queue: int) -> int:
    """Return how many of the tasks that an entry has made dead in a queue are rollbacks.

    A compensation that fails is counted as dead itself, so this need not wait for the end of a cleanup.
    """
    runs = [run for run in applied.events.runs if (run.kind, run.queue) == (EventKind.DEAD, queue)]
    tasks = (read_task(txn, id) for run in runs for id in run.ids)
    return sum([task is not None and has_chosen_rollback(txn, task) for task in tasks])


class Completions:
    """The log time at which a task of each type last completed, as far as this node has seen."""

    def __init__(self) -> None:
        self._since_ms: int | None = None  # The time of the first entry that it has seen.
        self._last_ms: dict[int, int] = {}

    def record(self, time_ms: int, runs: Iterable[EventRun]) -> None:
        if self._since_ms is None:
            self._since_ms = time_ms
        for run in runs:
            if run.kind == _COMPLETED:
                self._last_ms[run.type] = time_ms

    def prune(self, now_ms: int) -> None:
        """Forget the completions that are no longer recent."""
        self._last_ms = {type_: at_ms for type_, at_ms in self._last_ms.items() if at_ms >= now_ms - RECENT_MS}

    def mark_only_rollbacks(self, machine: StateMachine, groups: Collection[FailureGroup], now_ms: int) -> None:
        """Set ``has_only_rollbacks`` in the groups whose type has many recent rollbacks and no recent completion."""
        since_ms = max(now_ms - RECENT_MS, now_ms if self._since_ms is None else self._since_ms)
        counts: Counter[str] = Counter()
        for group in groups:
            if group.rolled_back:
                counts[group.type] += sum([one.is_rolled_back and one.ended_ms >= since_ms for one in group.members])
        for group in groups:
            if group.rolled_back and counts[group.type] >= ROLLBACKS_MIN:
                number = machine.lane_number(group.type)  # A type's number is that of its plain lane.
                group.has_only_rollbacks = number is not None and self._last_ms.get(number, -1) < since_ms
