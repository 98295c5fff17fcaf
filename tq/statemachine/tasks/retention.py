"""Retention of finished tasks, and the tombstones that recognize a late duplicate after a task is purged.

A tombstone is the CBOR array ``[hash, state, ended_ms, until_ms, idempotency row key | null, reason]``. The hash covers
the parsed task with defaults filled in and without its ID, so it does not depend on the encoding. Options added in
later versions are hashed, by number, only when set. This keeps the hashes of older tasks stable.

Dead tasks are purged after ``dead_keep_ms``. Other finished tasks are purged after ``finished_keep_ms``, or oldest
first when there are more than ``finished_keep_tasks``. Tasks that are still referenced stay (see ``retention_refs``).

A task whose queue sets its own retention has the flag OWN_RETENTION and a timer. It does not count toward the limit,
and the scan of ENDED skips it. The scan position for each state is stored in META (RETAINED), so each task is skipped
only once. This is safe because tasks that end later always sort after that position.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, NamedTuple

from tq.model import cbor
from tq.model.enums import EventKind, Reason, State
from tq.model.task_spec import PROMISE_ID_PREFIX, Inputs, Spec, later_options
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.commands import DURABLE_FORMAT, WORKFLOW_RULES_FORMAT, Timer
from tq.statemachine.durable import mailbox, step_copy, step_log, suspend, undo
from tq.statemachine.settings import Settings
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import (
    delete_state_rows,
    emit,
    extend_retention,
    must_load,
    read_spec,
    release_inputs,
)
from tq.statemachine.workflows import dependencies, group, inputs, retention_refs
from tq.statemachine.workflows.group import Group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

FINISHED_STATES: Final = (State.COMPLETED, State.CANCELLED, State.EXPIRED, State.SKIPPED)
HASH_VERSION: Final = 1
HASH_VERSION_EXTENDED: Final = 2  # For tasks that use options added later.
_ORIGINAL_FIELDS: Final = slice(3, 17)  # The fields of Spec from queue to result_ttl_ms.


class _FinishedTask(NamedTuple):
    ended_ms: int
    id: bytes


def content_hash(spec: Spec) -> bytes:
    """Hash a task's content without its ID, so that a repeated submission can be told from a conflicting one.

    For a promise, only the type and queue count. Options that later releases added are hashed only if they are set, so
    the hashes of older tasks do not change.
    """
    if spec.promise:
        spec = Spec(spec.id, spec.type, b"", spec.queue, promise=True)
    # The options from later releases that this task sets, by name.
    newer_options = later_options(spec)
    digest = blake2b(bytes((HASH_VERSION_EXTENDED if newer_options else HASH_VERSION,)), digest_size=keys.HASH_BYTES)
    # This slice holds the queue and the options that the first release already had.
    digest.update(cbor.dumps(spec[_ORIGINAL_FIELDS]))
    if newer_options:
        digest.update(cbor.dumps(sorted(newer_options.items())))
    digest.update(cbor.dumps(spec.type))
    digest.update(spec.payload)
    return digest.digest()


def original_content_hash(txn: ReadTxn, id: bytes) -> bytes | None:
    """Return the hash of a task's content as it was first submitted, or None if that content is unchanged.

    A task that continues as new restarts with other arguments. Its original hash is stored so that a repeated
    submission is still recognized as a duplicate.
    """
    return txn.get(Table.KEYS, keys.original_content(id))


def purge_task(ctx: ApplyContext, task: Task, *, is_explicit: bool = False) -> None:
    """Delete a finished task and all rows that belong to it, and leave a tombstone.

    The tombstone is a temporary record of the task's ID and content hash, by which a late resubmission is recognized.

    ``is_explicit`` means that a user purged this task by ID. If the task is a promise whose ID was derived from a key,
    no tombstone is left. The user can then create the same promise again, for example to replace a wrong result.
    """
    txn = ctx.txn
    task_inputs: Inputs = ()
    if task.flags & t.HAS_PARENTS:  # The task depended on, awaited or delegated to other tasks.
        task_inputs = inputs.read_inputs(txn, task.id)
        release_inputs(ctx, task, is_purging=True)
        txn.delete(Table.KEYS, keys.inputs(task.id))
        # This row names the task to which this task had delegated its result.
        txn.delete(Table.KEYS, keys.followed(task.id))
        suspend.clear(ctx, task)
    # The tombstone needs the hash of the task as it was submitted. Dependencies and inputs are stored outside the spec,
    # so put them back into it.
    spec = read_spec(ctx, task.id)._replace(depends_on=dependencies.delete_edges(ctx, task), inputs=task_inputs)
    if spec.kept_for is not None:  # The task was retained for the durable task that submitted it.
        txn.delete(Table.KEYS, keys.dependent(task.id, spec.kept_for))
    key = keys.idempotency(spec.idempotency_key) if spec.idempotency_key is not None else None
    if not (is_explicit and spec.promise and key is None and task.id.startswith(PROMISE_ID_PREFIX)):
        put_tombstone(ctx, task, original_content_hash(txn, task.id) or content_hash(spec), key)
    delete_state_rows(ctx, task)
    # A task that debouncing replaced is linked to its replacement, so unlink it.
    if task.reason == Reason.REPLACED:
        debounce.leave_chain(txn, task.id)
    if task.member is not None:
        group.remove_member(ctx, task.member)
    history.delete(txn, task)
    # A rerun may still be copying this task's step records, so finish such copies before the records are deleted.
    step_copy.release(ctx, task)
    step_log.delete(ctx, task)
    if ctx.state_format >= DURABLE_FORMAT:
        mailbox.delete(ctx, task.id)
        txn.delete(Table.KEYS, keys.original_content(task.id))
    txn.delete(Table.TASKS, task.id)
    txn.delete(Table.SPECS, task.id)
    emit(ctx, EventKind.PURGED, task)


def put_tombstone(ctx: ApplyContext, item: Task | Group, content: bytes, key: bytes | None = None) -> None:
    """Store a temporary record of a purged task or group, so that a late resubmission is recognized as a duplicate.

    ``content`` is the item's content hash. ``key`` is the store key of its idempotency key, if it has one.
    """
    until_ms = ctx.time_ms + ctx.settings.tombstone_keep_ms
    tombstone = [content, int(item.state), item.ended_ms, until_ms, key, item.reason]
    ctx.txn.put(Table.TOMBSTONES, item.id, cbor.dumps(tombstone))
    ctx.txn.put(Table.TIMERS, keys.timer(Timer.TOMBSTONE, until_ms, item.id), b"")


def expire_task(ctx: ApplyContext, task: Task, *, is_over_capacity: bool = False) -> None:
    """Purge a finished task whose retention has ended, or postpone the purge if the task is still needed.

    A task is still needed if it belongs to a group, if something else refers to it, or if its compensations are
    pending.

    ``is_over_capacity`` means that the task is expiring early because too many finished tasks are stored. A member of a
    group cannot be purged alone. To free space, the purge of its whole group is then started, provided that the group
    has finished and nothing refers to it.
    """
    # Older state formats keep their simpler rule, so that old logs replay identically.
    if ctx.state_format < WORKFLOW_RULES_FORMAT:
        is_referenced = task.member is not None and inputs.find_purge_blocker(ctx.txn, task) is not None
    else:
        # Groups can be nested, and a member is kept until the outermost group is purged.
        outermost_group = retention_refs.find_outermost_group(ctx, task)
        is_referenced = (
            outermost_group is not None
            or retention_refs.find_referrer(ctx, task, is_over_capacity=is_over_capacity) is not None
        )
        if (
            is_over_capacity
            and outermost_group is not None
            and outermost_group.state in FINISHED_STATES
            and not retention_refs.find_referrer(ctx, outermost_group, is_over_capacity=True)
        ):
            group.purge(ctx, outermost_group)
    if is_referenced or undo.is_pending(ctx.txn, task):
        extend_retention(ctx, task)
    else:
        purge_task(ctx, task)


def expire_tombstone(ctx: ApplyContext, id: bytes) -> None:
    """Delete a purged task's tombstone after the deduplication window, and free its idempotency key."""
    raw = ctx.txn.get(Table.TOMBSTONES, id)
    assert raw is not None, f"tombstone {id.hex()} has a timer but is missing from the store"
    _hash, _state, _ended_ms, _until_ms, key, *_more = cbor.loads(raw)
    if key is not None:
        ctx.txn.delete(Table.KEYS, key)
    ctx.txn.delete(Table.TOMBSTONES, id)


def enforce_retention(ctx: ApplyContext, limit: int) -> int:
    """Purge finished tasks that are too old or exceed the number to retain, oldest first.

    This scans the index of tasks by finish time. A task with the flag ``OWN_RETENTION`` is purged by its own timer
    instead, so the scan skips it. The scan's position is stored, so that each such task is skipped only once.

    Return how many tasks were purged or skipped, at most ``limit``. The work also stops when this log entry has read
    its maximum number of bytes.
    """
    handled_count = 0
    scan_positions = _read_scan_positions(ctx.txn)
    while handled_count < limit and not ctx.is_read_budget_spent:
        finished = ctx.counts.value(keys.COUNT_FINISHED)
        id = _find_expired(ctx.txn, scan_positions, ctx.settings, finished, ctx.time_ms)
        if id is None:
            break
        task = must_load(ctx, id)
        if not task.flags & t.OWN_RETENTION:
            has_outlived_retention = (
                task.state is State.DEAD or task.ended_ms + ctx.settings.finished_keep_ms <= ctx.time_ms
            )
            expire_task(ctx, task, is_over_capacity=not has_outlived_retention)
            # If the task is still needed, `expire_task` has kept it and set OWN_RETENTION, so fall through to skip it.
            # Older state formats count it here and skip it in the next iteration. That must not change, so that old
            # logs replay identically.
            if ctx.state_format < WORKFLOW_RULES_FORMAT or not task.flags & t.OWN_RETENTION:
                handled_count += 1
                continue
        # The task has OWN_RETENTION, so skip it by moving the stored scan position past it.
        if task.ended_ms >= ctx.time_ms:
            break  # Other tasks that end in this millisecond could still sort before it.
        position = scan_positions[task.state] = keys.pack_ended(task.state, task.ended_ms, id)
        ctx.txn.put(Table.META, keys.RETAINED + bytes((task.state,)), position)
        handled_count += 1
    return handled_count


def _find_expired(
    txn: ReadTxn, scan_positions: dict[int, bytes], settings: Settings, finished: int, now_ms: int
) -> bytes | None:
    """Return the ID of the next task to purge, or None if no task is due.

    Dead tasks are purged after ``dead_keep_ms``. Other finished tasks are purged after ``finished_keep_ms``, or oldest
    first while their number, ``finished``, exceeds the limit.

    ``scan_positions`` holds, for each final state, where to resume in the index of tasks by finish time.
    """
    oldest = _oldest_finished(txn, scan_positions)
    if oldest is not None and (
        finished > settings.finished_keep_tasks or oldest.ended_ms + settings.finished_keep_ms <= now_ms
    ):
        return oldest.id
    dead = _oldest(txn, scan_positions, State.DEAD)
    if dead is not None and dead.ended_ms + settings.dead_keep_ms <= now_ms:
        return dead.id
    return None


def next_due_ms(txn: ReadTxn, settings: Settings, finished: int) -> int | None:
    """Return the cluster time at which the next finished task must be purged, or None. It may be in the past.

    Dead tasks are due after ``dead_keep_ms``. Other finished tasks are due after ``finished_keep_ms``. If their number,
    ``finished``, exceeds the limit, the oldest one is due immediately.
    """
    # For each state, where the search resumes. The tasks before that position have their own purge timers.
    scan_positions = _read_scan_positions(txn)
    oldest = _oldest_finished(txn, scan_positions)
    times = []
    if oldest is not None:
        times.append(
            oldest.ended_ms if finished > settings.finished_keep_tasks else oldest.ended_ms + settings.finished_keep_ms
        )
    dead = _oldest(txn, scan_positions, State.DEAD)
    if dead is not None:
        times.append(dead.ended_ms + settings.dead_keep_ms)
    return min(times, default=None)


def _read_scan_positions(txn: ReadTxn) -> dict[int, bytes]:
    """Return, for each final state, the key in the ENDED index after which the search for expired tasks resumes."""
    # Each position is stored under the prefix RETAINED, followed by one byte for the state.
    return {key[-1]: position for key, position in scan(txn, Table.META, keys.RETAINED)}


def _oldest_finished(txn: ReadTxn, scan_positions: dict[int, bytes]) -> _FinishedTask | None:
    """Return the oldest completed, cancelled, expired or skipped task, or None. Dead tasks have a separate retention.

    ``scan_positions`` holds, for each state, the key in the ENDED index after which the search starts.
    """
    candidates = [row for state in FINISHED_STATES if (row := _oldest(txn, scan_positions, state)) is not None]
    return min(candidates, default=None)


def _oldest(txn: ReadTxn, scan_positions: dict[int, bytes], state: State) -> _FinishedTask | None:
    """Return ``(end time, ID)`` of the task in ``state`` that finished first, or None if there is none.

    The ENDED index is sorted by state and end time. The search starts after the key ``scan_positions[state]``, because
    the tasks up to that key have their own purge timers.
    """
    position = scan_positions.get(state)
    # Appending a zero byte gives the first possible key after ``position``.
    start = bytes((state,)) if position is None else position + b"\x00"
    row = txn.first(Table.ENDED, start, bytes((state + 1,)))
    if row is None:
        return None
    _, ended_ms, id = keys.ENDED.unpack(row[0])
    return _FinishedTask(ended_ms, id)
