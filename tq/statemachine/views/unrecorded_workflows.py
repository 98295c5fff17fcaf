"""Finds a fan-out that an interrupted attempt may have submitted before log format 11, when workflows had no record.

Nothing links such a group to the task that has returned it. The search therefore accepts any group that could be the
attempt's: one that has no record, was created during the attempt, has the same name and type of task, and is not on the
way to another task's result. A wrong match rejects a workflow, whereas a missed one would silently repeat its calls.

The leader searches before it stores a plan. The state machine cannot, because an upgraded cluster keeps an older log
format during its downgrade window, which is when such a task runs again.
"""

from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Any, Final

from tq.model import task_spec
from tq.statemachine.attempts import history
from tq.statemachine.table_scan import scan_range
from tq.statemachine.tasks.task import Task, read_task
from tq.statemachine.workflows import dependency_edges, group, inputs, records
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_TIME_BYTES: Final = 6  # An ID starts with a time in milliseconds.
_CLOCK_SKEW_MS: Final = 10_000
_GROUPS_MAX: Final = 5_000
_DEPENDENTS_MAX: Final = 100
_PAGE_ROWS: Final = 16


def may_have_submitted(txn: ReadTxn, owner: list[Any], specs: list[bytes], groups: list[Any]) -> bool:
    """Return whether an earlier attempt may have submitted the workflow that begins with these tasks and groups.

    ``owner`` is the ``[task ID, fence]`` of the attempt that has returned the workflow.
    """
    task = read_task(txn, owner[0])
    if task is None or task.fence != owner[1] or not task.history_count:
        return False
    has_steps = txn.get(Table.HISTORY, keys.step_log_head(task.id)) is not None
    if has_steps or any(group.read(txn, id) for id, *_ in groups):
        return False  # Each attempt uses the same IDs, and so repeats no call.
    names = {name for _id, name, *_ in groups}
    for started_ms, ended_ms, record in islice(_iter_candidates(txn, task), _GROUPS_MAX):
        if records.find_creator(txn, record) is not None:
            continue
        is_alike = started_ms <= record.created_ms <= ended_ms and record.name in names
        if is_alike and _begins_with_one_of(txn, record, specs) and not _leads_to_an_owner(txn, record):
            return True
    return False


def _iter_candidates(txn: ReadTxn, task: Task) -> Iterator[tuple[int, int, Group]]:
    """Yield ``(start, end, group)`` for each group whose ID fits an attempt since the last reported workflow."""
    rows = (row for row, _size in history.read_rows_lazily(txn, task, is_reversed=True))
    task_ms = int.from_bytes(task.id[:_TIME_BYTES])
    for row in takewhile(lambda row: row[history.ROW_KIND] not in (history.FOLLOWED, history.CONTINUED), rows):
        kind, started_ms, ended_ms = row[history.ROW_KIND], row[history.ROW_STARTED_MS], row[history.ROW_ENDED_MS]
        if kind == history.STALE:
            continue
        id_times = [(task_ms, task_ms)]  # A worker of 0.9.0 could derive the IDs from the task's.
        if kind != history.FAILED:  # With other IDs, the worker cancelled a submission that had failed.
            id_times.append((max(0, started_ms - _CLOCK_SKEW_MS), ended_ms + _CLOCK_SKEW_MS))
        for first_ms, last_ms in id_times:
            start, stop = keys.group(first_ms.to_bytes(_TIME_BYTES)), keys.group(last_ms.to_bytes(_TIME_BYTES))
            for key, raw in scan_range(txn, Table.KEYS, start, keys.prefix_end(stop), _PAGE_ROWS):
                record = Group.unpack(key.removeprefix(keys.group(b"")), raw)
                if record.created_ms <= started_ms and records.find_creator(txn, record) is not None:
                    break  # Workflows already had records during this attempt.
                yield started_ms, ended_ms, record


def _begins_with_one_of(txn: ReadTxn, record: Group, specs: list[bytes]) -> bool:
    """Return whether the group's first task has the type of one of ``specs``."""
    first = [raw for row in group.read_members(txn, record.id, b"", 1) if (raw := txn.get(Table.SPECS, row.id))]
    types = {spec.type for spec in task_spec.parse_valid(specs).values()}
    return any(spec.type in types for spec in task_spec.parse_valid(first).values())


def _leads_to_an_owner(txn: ReadTxn, record: Group) -> bool:
    """Return whether a task waits for the group, or for a later step, because it has returned that workflow."""
    ids = [record.id]
    for id in islice(ids, _DEPENDENTS_MAX):
        delegated = inputs.read_delegate(txn, id)
        if delegated is not None and delegated[0] in ids:
            return True
        later = [child.id for child in dependency_edges.iter_children(txn, id, _DEPENDENTS_MAX)]
        later += inputs.list_consumers(txn, id, _DEPENDENTS_MAX)
        if (item := records.read_item(txn, id)) is not None and item.member is not None:
            later.append(item.member.group)
        ids += [each for each in dict.fromkeys(later) if each not in ids]
    return False
