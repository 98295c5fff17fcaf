"""Finds a task whose own time limit would end during the delay of a retry, so that the retry could never run it."""

from collections.abc import Callable, Iterator
from typing import Final

from tq.errors import InvalidRequest
from tq.model.enums import FINAL_STATES, NO_FAILURE, State
from tq.model.task_spec import Spec, parse
from tq.statemachine.tasks import withdrawals
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import dependency_edges, group, inputs, records
from tq.store.tables import Table
from tq.store.txn import ReadTxn
from tq.util.quantities import format_ms

NESTED_MAX: Final = 1_000


def find_short_limit(txn: ReadTxn, task: Task, spec: Spec, delay_ms: int) -> tuple[str, int] | None:
    """Return the name and the length of a finished task's limit that would end during the delay, or None."""
    if spec.promise:  # A promise is reopened without the delay.
        return None
    if spec.deadline_ms is not None and spec.deadline_ms <= delay_ms:
        return "deadline", spec.deadline_ms
    if spec.expires_in_ms is None or spec.expires_in_ms > delay_ms:
        return None
    # An expiry starts only when the dependencies are met, and does not apply to a task that waits for its workflow.
    is_waiting = dependency_edges.has_open_dependencies(txn, task) or inputs.read_delegate(txn, task.id) is not None
    return None if is_waiting else ("expires_in", spec.expires_in_ms)


def check_delay(
    txn: ReadTxn, ids: list[bytes], delay_ms: int, is_visible: Callable[[bytes], bool], *, is_workflow: bool = False
) -> None:
    """Raise ``InvalidRequest`` if a retry of the tasks, groups or workflow ``ids`` would restart such a task."""
    for task in _iter_restarted(txn, ids, is_workflow=is_workflow) if delay_ms else ():
        found = find_short_limit(txn, task, parse(txn.get(Table.SPECS, task.id) or b""), delay_ms)
        if found is not None and is_visible(task.id):
            option, limit = found[0], format_ms(found[1])
            raise InvalidRequest(
                f"cannot retry task {task.id.hex()} with a delay of {format_ms(delay_ms)}, because its `{option}` of "
                f"{limit} includes the delay, so the task would never start. Use a delay that is shorter than {limit}, "
                "or retry the task later",
                detail={"field": "delay"},
            )


def _iter_restarted(txn: ReadTxn, ids: list[bytes], *, is_workflow: bool) -> Iterator[Task]:
    """Yield the selected tasks, and up to ``NESTED_MAX`` members and steps, that a retry would restart."""
    found, selected = list(ids), set(ids)

    def capacity() -> int:
        return len(ids) + NESTED_MAX - len(found)

    for number, id in enumerate(found):  # The list grows while it is traversed.
        item = records.read_item(txn, id)
        if item is None or item.state is State.COMPLETED:
            continue
        if id not in selected and withdrawals.is_withdrawn(txn, item):
            continue
        if not isinstance(item, Task):
            found += [row.id for row in group.read_members(txn, id, b"", capacity())] if capacity() else []
        elif item.state in FINAL_STATES and (id in selected or item.reason not in NO_FAILURE):
            yield item
        creator = records.find_creator(txn, item) if is_workflow and number == 0 else None
        for workflow in (creator if creator and creator.last_step == id else None, records.read_reported(txn, id)):
            if workflow is not None and capacity():
                found += [step for step in _iter_open_steps(txn, workflow, capacity()) if step != id]


def _iter_open_steps(txn: ReadTxn, workflow: records.Workflow, max_count: int) -> Iterator[bytes]:
    """Yield a workflow's steps, last first, until one has started. That step has tolerated any earlier failure."""
    for part in records.read_parts_below(txn, workflow.id, workflow.part_count, max_count):
        if not part.is_error_handler and (item := records.read_item(txn, part.id)) is not None:
            yield part.id
            if item.state is State.COMPLETED or (isinstance(item, Task) and item.fence):
                return
