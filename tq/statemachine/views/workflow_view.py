"""Counts the progress of a recorded workflow, and finds out whether a cancellation has reached all that it covers.

Queued work does not record the request that caused it. Each work item is therefore traced to the groups, workflows and
tasks around it, so that a caller does not wait for somebody else's large cancellation. Work of an unknown origin counts
as the caller's.
"""

from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterator
from typing import Final

from tq.model import cbor
from tq.model.enums import FINAL_STATES, NO_FAILURE, Reason, State
from tq.statemachine.durable import awaited_children
from tq.statemachine.durable.compensated_children import ANCESTORS_MAX
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks import withdrawals
from tq.statemachine.tasks.task import Task
from tq.statemachine.views.group_view import group_view
from tq.statemachine.workflows import dependency_edges, group, mirrors, records
from tq.statemachine.workflows.records import Part
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

PAGE_PARTS: Final = 200
_NESTING_MAX: Final = 8
"""Deeper than this, a step that has returned a workflow counts as one task."""

Counting = Generator[None, None, Counter[str] | None]
"""A computation that yields after each page, and returns None if the caller may not see a part."""
SCANNED_MAX: Final = 200
"""How many items of each work queue are examined. The items behind them may belong to the caller."""
_CONNECTED_FLAGS: Final = t.HAS_PARENTS | t.HAS_CHILDREN | t.HAS_CHECKPOINT_OR_STEPS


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


# ---- Cancellations ----


def is_cancellation_in_progress(txn: ReadTxn, ids: Collection[bytes] | None) -> bool:
    """Return whether the cancellation of these tasks, groups or workflows has queued work. None selects all."""
    queues = [
        txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), SCANNED_MAX)
        for prefix in (keys.workflow_cancellation(), keys.GROUP_WORK)
    ]
    if not any(queues):
        return False
    targets = None if ids is None else {mirrors.find_original_id(txn, id) for id in ids if not _is_plain_task(txn, id)}
    if targets is not None and not targets:
        return False
    for rows in queues:
        for action, id, *_ in (cbor.loads(raw) for _key, raw in rows):
            if action == group.ABANDON or (_is_cancelling(txn, action, id) and _may_cover(txn, targets, action, id)):
                return True
    return any(len(rows) == SCANNED_MAX for rows in queues)


def _is_plain_task(txn: ReadTxn, id: bytes) -> bool:
    header = txn.get(Table.TASKS, id)
    return header is not None and not t.flags_of(header) & _CONNECTED_FLAGS


def _is_cancelling(txn: ReadTxn, action: int, id: bytes) -> bool:
    if action == group.UNDO:  # A cleanup begins by cancelling the task's children.
        return dependency_edges.read_state(txn, id)[1] == Reason.CLEANUP
    return action in (group.CANCEL, group.CANCEL_UNSHARED, group.CANCEL_WORKFLOW)


def _may_cover(txn: ReadTxn, targets: set[bytes] | None, action: int, id: bytes) -> bool:
    if targets is None or not targets.isdisjoint(_iter_ancestors(txn, id)):
        return True
    # Only dependencies lead from a task to an unrecorded group that it has returned.
    record = None if action == group.CANCEL_WORKFLOW else group.read(txn, id)
    if record is None or records.find_creator(txn, record) is not None:
        return False
    return not withdrawals.is_withdrawn(txn, record)


def _iter_ancestors(txn: ReadTxn, id: bytes) -> Iterator[bytes]:
    """Yield ``id`` and the IDs whose cancellation can include that task, group or workflow."""
    remaining, seen = [id], {id, b""}
    while remaining and len(seen) < ANCESTORS_MAX:
        yield (current := remaining.pop())
        item, found = records.read_item(txn, current), [awaited_children.find_parent(txn, current) or b""]
        if item is not None and item.member is not None:
            found.append(item.member.group)
        for workflow in (records.read(txn, current), None if item is None else records.find_creator(txn, item)):
            found += (
                [] if workflow is None else [workflow.id, workflow.last_step, workflow.owner, workflow.restarted_by]
            )
        remaining += [each for each in dict.fromkeys(found) if each not in seen]
        seen.update(found)
    yield from remaining
