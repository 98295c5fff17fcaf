"""The record of a *plan*: a workflow whose requests the broker has stored, but whose tasks do not all exist yet.

Uploading a plan has no effect (``plan_upload.py``). One log entry *commits* it: the report of the attempt that has
returned the workflow, or the last request of any other submitter. The broker then creates the tasks, one request per
slice (``plan_creation.py``). A workflow therefore starts whole or not at all, whenever its submitter is interrupted.

The submitter gives each upload a random ID, so two uploads of one workflow never share rows.

| Key in KEYS                 | Value                                                                      |
|-----------------------------|----------------------------------------------------------------------------|
| plan(id)                    | CBOR ``Plan``                                                              |
| plan_request(id, number)    | CBOR ``StoredRequest``, until its tasks are created                        |
| plan_response(id)           | the response to the latest request, in case the submitter repeats it       |
| plan_export(id, item)       | the ID to which an item resolves, if a later request or a handle needs it  |
| plan_correction(id, item)   | that ID, if it differs from the one that the upload's response predicted   |
| committed_plan(task)        | the ID of the plan that the task has returned, until the task is purged    |
| creating_plan(workflow)     | the ID of the plan that is creating a workflow which no task has returned  |
| parked_work(id)             | the plan's next check (``parked_work.py``)                                 |

Rejected alternative: creating the tasks at once, in a state in which they cannot start. Such tasks would own keys and
IDs and count toward their queues' lengths, so every other feature would need a rule for them.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from tq import limits
from tq.model import cbor
from tq.model.enums import State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.table_scan import scan_range
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import group, parked_work, records
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


class Plan(NamedTuple):
    """A plan's record.

    Attributes:
        workflow: The ID under which its parts are recorded (``records.py``).
        owner: ``[task ID, fence]`` of the attempt that has returned the workflow, or None.
        is_watched: Whether the plan is deleted soon after that attempt has ended.
        scope: The queue patterns of the submitter's API key, or an empty list if it may use all queues.
        progress_ms: When a request was last stored or created.
        task_counts: The number of new tasks for each queue, as the upload has predicted it.
        size: The bytes of all stored requests.
        stored: The number of requests that have been stored.
        created: The number of requests whose tasks exist.
        has_aliases: Whether an exported item resolves to a task or group with another ID.
        parameter: The input as which the owner receives the workflow's result.
        awaited_room: The ``task_counts`` of the next request while a queue has no room for it, or None.
        error: Why the creation has stopped (``stored_text.store_error``), or None.
    """

    id: bytes
    workflow: bytes
    owner: list[Any] | None
    is_watched: bool
    scope: list[str]
    progress_ms: int
    task_counts: dict[str, int]
    size: int = 0
    stored: int = 0
    created: int = 0
    has_last_request: bool = False
    is_committed: bool = False
    has_aliases: bool = False
    parameter: str = ""
    awaited_room: dict[str, int] | None = None
    error: list[Any] | None = None

    @property
    def is_creating(self) -> bool:
        """Whether the plan is committed and has requests left, although its owner may have stopped their creation."""
        return self.is_committed and self.created < self.stored and self.error is None


class StoredRequest(NamedTuple):
    """One request of a plan, with the fields of ``SubmitParts``.

    Attributes:
        exports: The positions of the items that have a ``plan_export`` row. Positions count the tasks, then the groups.
        task_counts: As in ``Plan``, for this request.
    """

    specs: list[bytes]
    groups: list[Any]
    parent: bytes | None
    batch: list[Any]
    exports: list[int]
    task_counts: dict[str, int]


def read(txn: ReadTxn, id: bytes | None) -> Plan | None:
    raw = None if id is None else txn.get(Table.KEYS, keys.plan(id))
    return None if raw is None else Plan(id, *cbor.loads(raw))  # type: ignore[arg-type]


def write(txn: Txn, plan: Plan) -> None:
    txn.put(Table.KEYS, keys.plan(plan.id), cbor.dumps(list(plan[1:])))


def read_all(txn: ReadTxn) -> Iterator[Plan]:
    for key, raw in scan_range(txn, Table.KEYS, keys.plan(b""), keys.prefix_end(keys.plan(b"")), limits.LIST_TASKS_MAX):
        yield Plan(key.removeprefix(keys.plan(b"")), *cbor.loads(raw))


def read_committed(txn: ReadTxn, task: Task) -> Plan | None:
    """Return the plan that a task has returned. A task has at most one, so no later attempt can repeat its calls."""
    if not task.flags & t.HAS_CHILDREN:  # Every owner has this flag.
        return None
    return read(txn, txn.get(Table.KEYS, keys.committed_plan(task.id)))


def resolve(txn: ReadTxn, plan_id: bytes, id: bytes) -> bytes | None:
    """Return the ID to which an item of an earlier request resolves, or None if the plan has not exported it."""
    return txn.get(Table.KEYS, keys.plan_export(plan_id, id))


def read_corrections(txn: ReadTxn, plan_id: bytes, after: bytes | None) -> list[list[bytes]]:
    """Return the next page of ``[submitted ID, actual ID]``."""
    prefix = keys.plan_correction(plan_id, b"")
    start = prefix if after is None else keys.after(prefix + after)
    rows = txn.scan(Table.KEYS, start, keys.prefix_end(prefix), limits.LIST_TASKS_MAX)
    return [[key.removeprefix(prefix), actual_id] for key, actual_id in rows]


def will_extend(txn: ReadTxn, record: Group) -> bool:
    """Return whether a plan is still creating the workflow of an open group, which is then not abandoned."""
    workflow = records.find_creator(txn, record)
    if workflow is None:
        return False
    if not workflow.owner:
        return txn.get(Table.KEYS, keys.creating_plan(workflow.id)) is not None
    owner = t.read_task(txn, workflow.owner)
    plan = read_committed(txn, owner) if owner and owner.state is State.WAITING else None
    return plan is not None and plan.is_creating


def work_item(plan_id: bytes, position: bytes = b"") -> list[Any]:
    """Return the work that advances a plan. ``position`` is that of the owner's current wait."""
    return [group.PLAN, plan_id, position, 0, 0]


def position_of(owner: Task) -> bytes:
    return keys.POSITION.pack(owner.ready_index, owner.ready_ordinal)


def continue_for_owner(ctx: ApplyContext, owner: Task) -> None:
    """Queue the creation of what remains of the plan that a waiting task has returned."""
    plan = read_committed(ctx.txn, owner)
    assert plan is not None
    group.queue_work(ctx, work_item(plan.id, position_of(owner)))


# ---- Deletion ----


def delete(ctx: ApplyContext, plan: Plan) -> None:
    """Delete a plan's record, and begin to delete its other rows."""
    if not plan.is_committed:
        ctx.counts.add(keys.COUNT_PLAN_BYTES, -plan.size)
    ctx.txn.delete(Table.KEYS, keys.plan(plan.id))
    parked_work.cancel(ctx, plan.id)
    delete_rows(ctx, plan.id)


def delete_committed(ctx: ApplyContext, task: Task) -> None:
    if (plan := read_committed(ctx.txn, task)) is not None:
        ctx.txn.delete(Table.KEYS, keys.committed_plan(task.id))
        delete(ctx, plan)


def delete_rows(ctx: ApplyContext, plan_id: bytes) -> int:
    """Delete one slice of a plan's rows, except its record, and queue the rest. Return the number of rows."""
    start, count = keys.plan_rows(plan_id), 0
    while row := ctx.txn.first(Table.KEYS, start, keys.prefix_end(keys.plan_rows(plan_id)) or b""):
        if count == limits.DEPENDENTS_SLICE or ctx.is_read_budget_spent:
            group.queue_work(ctx, work_item(plan_id))
            break
        start, value = row
        ctx.txn.delete(Table.KEYS, start)
        ctx.read_bytes += len(value)
        count += 1
    return count
