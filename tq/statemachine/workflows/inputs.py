"""Inputs: the results that a task receives from its parents, and how long they are retained.

Not every worker can pass inputs to a handler. A task with inputs therefore waits in a separate lane (NEEDS_INPUTS), and
only sessions with ``Feature.INPUTS`` can claim it.

A parent and its result are retained, regardless of retention settings, until every consumer has completed or been
purged. Until then it has OWN_RETENTION and no timer. Groups can be large, so their members are not updated when a
consumer comes or goes. Each member is checked when it expires instead.

Rows in KEYS:

- Inputs of a task: CBOR ``[[parent, parameter], ...]``.
- Consumer of a parent: empty. The consumer may still need the result.
- Delegate of a task: CBOR ``[task or group ID, parameter]``.
- Freed parent: the log time (u64) since which it has had no consumers.

Consumers are registered on submission, so a result that exists when a task is accepted still exists when it starts.
"""

from typing import Final

from tq import limits
from tq.errors import InvalidState
from tq.model import cbor
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.task_spec import Inputs
from tq.model.workflow_parts import DELEGATED_STRICT_GROUP, PartRole
from tq.statemachine import format_version, replay_only, stored_text
from tq.statemachine.attempts.feature_queues import NEEDS_DURABLE, NEEDS_INPUTS, NEEDS_STEPS
from tq.statemachine.durable import step_log, suspension_record
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import group, records
from tq.statemachine.workflows.group_record import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

SCANNED_MAX: Final = 100


def next_attempt_inputs(txn: ReadTxn, task: Task) -> Inputs:
    """Return the results that the task's next attempt receives, as ``(ID of the source, parameter name)`` pairs.

    These are the results of its parents, or only that of its delegate if an earlier attempt has delegated.
    """
    if not task.flags & t.HAS_PARENTS:
        return ()
    delegated = read_delegate(txn, task.id) if task.fence else None  # Only a task that has run can have delegated.
    if delegated is None:
        return read_inputs(txn, task.id)
    delegate_id, _parameter = delegated
    return ((delegate_id, DELEGATED_STRICT_GROUP),) if _has_failed_before_tolerant_group(txn, task) else (delegated,)


def _has_failed_before_tolerant_group(txn: ReadTxn, task: Task) -> bool:
    """Return whether a task's workflow ends in a tolerant group whose members were skipped because of an earlier step.

    That group's policy covers only the failures of its own members.
    """
    workflow = records.read_reported(txn, task.id)
    parts = [] if workflow is None else records.read_parts_below(txn, workflow.id, workflow.part_count, SCANNED_MAX)
    steps = [part for part in parts if not part.is_error_handler]
    strict_step = next((part for part in steps if part.role == PartRole.STEP), None)
    if strict_step is None or strict_step is steps[0]:
        return False
    item = records.read_item(txn, strict_step.id)
    return item is not None and item.state is not State.COMPLETED and item.reason != Reason.REPLACED


def read_delegate(txn: ReadTxn, id: bytes) -> tuple[bytes, str] | None:
    """Return ``(ID, parameter)`` if this task delegated its result to another task or group, otherwise None.

    A task delegates when its function returns another call, whose result is to become its own. When the task runs
    again, its worker receives the delegate's result under that parameter name.
    """
    raw = txn.get(Table.KEYS, keys.followed(id))
    if raw is None:
        return None
    delegate_id, parameter = cbor.loads(raw)
    return delegate_id, parameter


def read_inputs(txn: ReadTxn, id: bytes) -> Inputs:
    """Return the ``(parent ID, parameter name)`` pairs that say which results task ``id`` receives, and where."""
    raw = txn.get(Table.KEYS, keys.inputs(id))
    return () if raw is None else tuple([(parent, parameter) for parent, parameter in cbor.loads(raw)])


def is_result_gone(txn: ReadTxn, parent: bytes) -> bool:
    """Return whether the result of this task or group is no longer available.

    A completed task's result is gone once it has expired. A group's result is gone once any member was purged, which
    leaves fewer stored members than counted ones. An unknown ID also counts as gone.
    """
    raw = txn.get(Table.TASKS, parent)
    if raw is None:
        parent_group = group.read(txn, parent)
        if parent_group is not None and parent_group.original:
            return is_result_gone(txn, parent_group.original)
        return parent_group is None or parent_group.member_rows < sum(parent_group.counts)
    return t.state_of(raw) is State.COMPLETED and txn.get(Table.RESULTS, parent) is None


def queue_and_lane(txn: ReadTxn, task: Task) -> tuple[int, int]:
    """Return the numbers of the task's queue and lane."""
    if task.named is not None and task.named.lane:
        return task.queue, task.named.lane
    lane = task.type
    if next_attempt_inputs(txn, task):
        lane |= NEEDS_INPUTS
    header = step_log.read_header(txn, task)
    # This row shows that the task has restarted itself with `continue_as_new`. Older workers must not run it, because
    # they would give its steps the same IDs as in its earlier runs. Every such task has the flag
    # `HAS_EXTENDED_OPTIONS`, so checking the flag first saves the lookup for most tasks.
    has_continued = task.flags & t.HAS_EXTENDED_OPTIONS and txn.get(Table.KEYS, keys.original_content(task.id))
    # `is_durable` means that the step history has records that only newer workers can replay.
    if header.is_durable or header.handovers or has_continued:
        lane |= NEEDS_STEPS | NEEDS_DURABLE | header.lane_bits
    elif header.record_count:
        lane |= NEEDS_STEPS
    return task.queue, lane


def save(txn: Txn, id: bytes, inputs: Inputs) -> None:
    """Store which parents' results a task receives, and register the task as a consumer so that they are retained."""
    txn.put(Table.KEYS, keys.inputs(id), cbor.dumps(inputs))
    txn.put_many(Table.KEYS, [(keys.input_consumer(parent, id), b"") for parent, _parameter in inputs])
    # These parents are needed again, so delete the times at which they had stopped being needed.
    txn.delete_many(Table.KEYS, txn.get_many(Table.KEYS, [keys.freed(parent) for parent, _parameter in inputs]))


def save_delegate(txn: Txn, id: bytes, delegate_id: bytes, parameter: str) -> None:
    """Record that task ``id`` delegated its result to ``delegate_id``, whose result is now retained for it."""
    txn.put(Table.KEYS, keys.followed(id), cbor.dumps([delegate_id, parameter]))
    txn.put(Table.KEYS, keys.input_consumer(delegate_id, id), b"")
    txn.delete(Table.KEYS, keys.freed(delegate_id))


def remove_consumer(txn: Txn, task: Task) -> list[bytes]:
    """Record that a task no longer needs its parents' results. Return the parents that no other task needs."""
    unneeded = []
    watched = txn.get(Table.KEYS, keys.watched_by(task.id))  # A completion hook reads the task that triggered it.
    parents = [parent for parent, _parameter in read_inputs(txn, task.id)]
    if (delegated := read_delegate(txn, task.id)) is not None:
        delegate_id, _parameter = delegated
        parents.append(delegate_id)
    for parent in dict.fromkeys(parents if watched is None else [*parents, watched]):
        if txn.delete(Table.KEYS, keys.input_consumer(parent, task.id)) and find_consumer(txn, parent) is None:
            unneeded.append(parent)
    return unneeded


def find_consumer(txn: ReadTxn, parent: bytes) -> bytes | None:
    """Return a task that may still need this parent's result."""
    return next(iter(list_consumers(txn, parent, 1)), None)


def list_consumers(txn: ReadTxn, parent: bytes, max_count: int) -> list[bytes]:
    """Return up to ``max_count`` tasks that may still need this parent's result."""
    # The row at the bare prefix is not a consumer, so the scan starts after it.
    start = keys.freed(parent)
    return [
        key[keys.INPUT_CONSUMER_ID]
        for key, _ in txn.scan(Table.KEYS, keys.after(start), keys.prefix_end(start), max_count)
    ]


def has_consumer(txn: ReadTxn, task: Task) -> bool:
    """Return whether another task may still need this task's result."""
    return bool(task.flags & t.HAS_CHILDREN) and find_consumer(txn, task.id) is not None


def find_purge_blocker(txn: ReadTxn, task: Task) -> bytes | None:
    """Return the ID of a task that prevents this finished task's purge by needing it or a group around it, or None."""
    blocker = find_direct_blocker(txn, task.id, task.state) if task.flags & t.HAS_CHILDREN else None
    member = task.member
    while blocker is None and member is not None:
        outer = group.read(txn, member.group)
        blocker = None if outer is None else find_group_blocker(txn, outer)
        member = None if outer is None else outer.member
    return blocker


def find_group_blocker(txn: ReadTxn, record: Group) -> bytes | None:
    """Return the ID of a task that needs a finished group or one of its mirrors, or None."""
    return next(filter(None, (find_direct_blocker(txn, id, record.state) for id in record.all_ids)), None)


def find_direct_blocker(txn: ReadTxn, id: bytes, state: State) -> bytes | None:
    """Return the ID of a task that prevents the manual purge of the finished task or group ``id``, or None.

    Two kinds of task prevent the purge:

    - A task that needs the result of ``id``. If ``id`` did not complete, skipped tasks do not count: they will not run.
    - An unfinished durable task that submitted ``id`` or waits for it.
    """
    if format_version.load(txn) < replay_only.WORKFLOW_RULES_FORMAT:
        return find_consumer(txn, id)
    if state is State.COMPLETED:
        return find_consumer(txn, id) or _find_durable_owner(txn, id)
    consumers = [(consumer, txn.get(Table.TASKS, consumer)) for consumer in list_consumers(txn, id, SCANNED_MAX)]
    blocker = next(
        (consumer for consumer, raw in consumers if raw is None or t.state_of(raw) is not State.SKIPPED), None
    )
    return blocker or _find_durable_owner(txn, id)


def _find_durable_owner(txn: ReadTxn, id: bytes) -> bytes | None:
    """Return an unfinished durable task that submitted the task or group ``id``, or last waited for it, or None.

    A submitted task has a row with the value KEPT_FOR that names its submitter. A group has no such row, so its first
    member is checked instead, through any nested groups.
    """
    current = id
    for _ in range(limits.GROUP_DEPTH_MAX):
        prefix = keys.dependent(current)
        for key, value in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), SCANNED_MAX):
            owner = key[keys.DEPENDENT_ID]
            raw = txn.get(Table.TASKS, owner)
            if raw is None or t.state_of(raw) in FINAL_STATES:
                continue
            # A wait counts only if it names the item itself, not one of its members.
            latest_wait = suspension_record.read(txn, owner) if current == id else None
            if value == keys.KEPT_FOR or (latest_wait is not None and id in latest_wait.ids):
                return owner
        first = next(iter(group.read_members(txn, current, b"", 1)), None)
        if first is None:
            break
        current = first.id
    return None


def purge_error(blocker: bytes | None) -> InvalidState | None:
    """Return the error for a purge that the task ``blocker`` prevents, or None if there is no such task."""
    if blocker is None:
        return None
    return stored_text.RESULT_NEEDED(id=blocker.hex()).to_error(InvalidState, task=blocker.hex())


def retention_start_ms(txn: ReadTxn, task: Task) -> int:
    """Return the time from which a finished task's retention and result TTL count.

    That is when other tasks stopped needing its result (stored under ``keys.freed``), or else when it ended.
    """
    # Only a task that others have depended on (`HAS_CHILDREN`) can have that row.
    raw = txn.get(Table.KEYS, keys.freed(task.id)) if task.flags & t.HAS_CHILDREN else None
    return task.ended_ms if raw is None else keys.unpack_u64(raw)
