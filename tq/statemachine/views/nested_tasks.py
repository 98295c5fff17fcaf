"""Searches the tasks that a cancellation or retry has reached, in order to inform its caller."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tq.model.enums import State
from tq.statemachine.tasks import stopping_holders
from tq.statemachine.tasks.task import Task, read_task
from tq.statemachine.workflows import group, records
from tq.store.txn import ReadTxn

NESTED_MAX: Final = 1_000


def find_stopping_predecessor(txn: ReadTxn, id: bytes) -> bytes | None:
    """Return a stopping task whose successor was cancelled with the task, group or workflow ``id``."""
    for task in iter_tasks(txn, [id]) if stopping_holders.find(txn) else ():
        is_candidate = task.state is State.CANCELLED and task.unique_hash
        found = stopping_holders.find(txn, task.unique_hash) if is_candidate else None
        predecessor = None if found is None else read_task(txn, found)
        if predecessor is not None and predecessor.started_ms <= task.ended_ms:
            return found
    return None


def count_never_due(txn: ReadTxn, ids: list[bytes], due_ms: int) -> int:
    """Count the tasks whose time limits end before they can start, after ``ids`` were retried for ``due_ms``."""
    return sum(is_never_due(task, due_ms) for task in iter_tasks(txn, ids))


def is_never_due(task: Task, due_ms: int) -> bool:
    if task.state is State.WAITING:
        return 0 < task.deadline_ms <= due_ms
    return task.state is State.SCHEDULED and task.ends_before_due


def iter_tasks(txn: ReadTxn, ids: list[bytes]) -> Iterator[Task]:
    """Yield tasks, the members of groups, and the parts of the workflows that they end or have returned."""
    found, visited = list(ids), set[bytes]()

    def capacity() -> int:
        return len(ids) + NESTED_MAX - len(found)

    for id in found:  # The list grows while it is traversed.
        if id in visited or (item := records.read_item(txn, id)) is None:
            continue
        visited.add(id)
        if isinstance(item, Task):
            yield item
        elif capacity():
            found += [row.id for row in group.read_members(txn, id, b"", capacity())]
        creator = records.find_creator(txn, item)
        for workflow in (creator if creator and creator.last_step == id else None, records.read_reported(txn, id)):
            if workflow is not None and capacity():
                found += [part.id for part in records.read_parts_from(txn, workflow.id, 0, capacity())]
