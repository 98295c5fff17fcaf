"""Counts the progress of a recorded workflow, and checks whether a caller may see its parts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator
from typing import Final

from tq.model.enums import FINAL_STATES, NO_FAILURE, State
from tq.statemachine.tasks.task import Task
from tq.statemachine.views.group_view import group_view
from tq.statemachine.workflows import records
from tq.statemachine.workflows.records import Part
from tq.store.txn import ReadTxn

PAGE_PARTS: Final = 200
_NESTING_MAX: Final = 8
"""Deeper than this, a step that has returned a workflow counts as one task."""

Counting = Generator[None, None, Counter[str] | None]
"""A computation that yields after each page, and returns None if the caller may not see a part."""


def count_steps(
    get_txn: Callable[[], ReadTxn], parts: list[Part], is_visible: Callable[[bytes], bool], depth: int = 0
) -> Counting:
    """Count steps by state, with the keys of a group's ``members``.

    A group counts as its members, and a task that has returned a workflow counts as the steps of that workflow.
    """
    counts: Counter[str] = Counter()
    for part in parts:
        item = None if part.is_error_handler else records.read_item(get_txn(), part.id)
        if item is None:
            continue
        if not is_visible(part.id):
            return None
        if not isinstance(item, Task):
            counts.update(group_view(item)["members"])
            continue
        returned = records.read_reported(get_txn(), item.id) if depth < _NESTING_MAX else None
        inner = None if returned is None else (yield from _count_returned(get_txn, returned.id, is_visible, depth + 1))
        counts.update(inner or _count_task(item))
    return counts


def _count_returned(
    get_txn: Callable[[], ReadTxn], workflow_id: bytes, is_visible: Callable[[bytes], bool], depth: int
) -> Counting:
    counts: Counter[str] = Counter()
    number = 0
    while parts := records.read_parts_from(get_txn(), workflow_id, number, PAGE_PARTS):
        page = yield from count_steps(get_txn, parts, is_visible, depth)
        if page is None:
            return None
        counts.update(page)
        number = parts[-1].number + 1
        yield
    return counts


def _count_task(task: Task) -> Counter[str]:
    if task.reason in NO_FAILURE:
        return Counter(total=1, unneeded=1)
    has_failed = task.state in FINAL_STATES and task.state is not State.COMPLETED
    return Counter({"total": 1, "failed": int(has_failed), task.state.name.lower(): 1})
