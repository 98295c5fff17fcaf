"""The accounting for ``finished_keep_bytes``, the limit on the size of finished tasks. ``retention.py`` enforces it.

A task's *size* is that of its spec, result, attempt history and step history, plus FINISHED_TASK_OVERHEAD_BYTES. Dead
tasks and exempt tasks (``is_exempt``) do not count. Nothing is stored while there is no limit. When a
limit is set, the tasks that have already finished are measured in slices.

The value of a finished task's row in ENDED shows how the task counts:

| Value            | Meaning                                                        | Other row                       |
|------------------|----------------------------------------------------------------|---------------------------------|
| empty            | Not measured                                                   |                                 |
| size u32         | Included in COUNT_FINISHED_BYTES                               | KEYS counted, with the size     |
| size, time u64   | *Set aside*: it was due to be purged, but a workflow needs it  | TIMERS recount, at that time    |

A task that is set aside does not count, because one large workflow would otherwise make the broker purge all other
tasks as soon as they finish. Nothing reports the end of a reference, so a timer counts the task again. It is then among
the oldest counted tasks, and is checked before any newer task is purged.

Rejected alternative: a scan of ENDED instead of a second index. Each recount would have to move the scan back over all
tasks that are set aside.
"""

import struct
from collections.abc import Sequence
from typing import Final

from tq import limits
from tq.model.enums import State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history, values
from tq.statemachine.commands import FinishedBytesSet, Timer
from tq.statemachine.durable import step_log
from tq.statemachine.settings import Settings
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_SET_ASIDE: Final = struct.Struct(">IQ")
_COUNTED_END: Final = keys.prefix_end(keys.COUNTED)


def set_limit(ctx: ApplyContext, command: FinishedBytesSet) -> None:
    """Change the limit. If there was none, start measuring the tasks that have finished so far."""
    if not command.finished_keep_bytes:
        ctx.txn.delete(Table.META, keys.MEASURED)
    elif not ctx.settings.finished_keep_bytes:
        ctx.txn.put(Table.META, keys.MEASURED, keys.pack_u64(ctx.time_ms + 1) + bytes(t.FINISHED_STATES[:1]))
    ctx.change_settings(finished_keep_bytes=command.finished_keep_bytes)


def measure(ctx: ApplyContext, task: Task, result_bytes: int) -> int:
    """Return the size of a finished task whose stored result has ``result_bytes``."""
    history_bytes = history.size_bytes(ctx.txn, task)
    ctx.read_bytes += history_bytes
    steps_bytes = step_log.read_header(ctx.txn, task).size_bytes
    values_bytes = values.size_bytes(ctx.txn, task) if task.flags & t.HAS_EXTENDED_OPTIONS else 0
    stored_bytes = task.spec_bytes + result_bytes + history_bytes + steps_bytes + values_bytes
    return limits.FINISHED_TASK_OVERHEAD_BYTES + stored_bytes


def measure_packed(ctx: ApplyContext, id: bytes, header: bytes, result_bytes: int) -> int:
    """Like ``measure``, for a packed header. A task without any history needs no unpacking."""
    flags, history_count, spec_bytes = t.SIZE_FIELDS.unpack_from(header)
    if history_count or flags & (t.HAS_CHECKPOINT_OR_STEPS | t.HAS_EXTENDED_OPTIONS):
        return measure(ctx, t.unpack(id, header), result_bytes)
    return int(limits.FINISHED_TASK_OVERHEAD_BYTES + spec_bytes + result_bytes)


def count(ctx: ApplyContext, sizes: Sequence[tuple[bytes, int]]) -> None:
    """Count tasks that are not counted yet. Each item is a task's key in ENDED and its size."""
    rows = [(ended_key, keys.U32.pack(size)) for ended_key, size in sizes]
    ctx.txn.put_many(Table.ENDED, rows)
    ctx.txn.put_many(Table.KEYS, [(keys.counted(ended_key), value) for ended_key, value in rows])
    ctx.counts.add(keys.COUNT_FINISHED_BYTES, sum([size for _key, size in sizes]))


def tracks_any(ctx: ApplyContext) -> bool:
    """Return whether any task is counted or set aside. If none is, ``release`` has nothing to do."""
    recounts = keys.timers_until(Timer.RECOUNT, ctx.time_ms + limits.RECOUNT_MS_MAX)
    return bool(ctx.counts.value(keys.COUNT_FINISHED_BYTES) or ctx.txn.first(Table.TIMERS, *recounts))


def release(ctx: ApplyContext, ended_keys: Sequence[bytes]) -> None:
    """Stop counting the tasks with these keys in ENDED. The caller deletes or overwrites those rows."""
    txn = ctx.txn
    counted_keys, size = [], 0
    for ended_key, value in txn.get_many(Table.ENDED, ended_keys).items():
        if len(value) == _SET_ASIDE.size:
            _size, recount_ms = _SET_ASIDE.unpack(value)
            txn.delete(Table.TIMERS, keys.timer(Timer.RECOUNT, recount_ms, ended_key[keys.ENDED_ID]))
        elif value:
            counted_keys.append(keys.counted(ended_key))
            size += int.from_bytes(value)
    if counted_keys:
        txn.delete_many(Table.KEYS, counted_keys)
        ctx.counts.add(keys.COUNT_FINISHED_BYTES, -size)


def exempt(ctx: ApplyContext, task: Task) -> None:
    """Exclude a finished task from the limit permanently."""
    release(ctx, [task.ended_key])
    ctx.txn.put(Table.ENDED, task.ended_key, b"")


def set_aside(ctx: ApplyContext, task: Task) -> None:
    """Stop counting a task that is still needed. The older it is, the later it is counted again."""
    size = _stored_size(ctx.txn, task)
    release(ctx, [task.ended_key])
    wait_ms = min(max(ctx.time_ms - task.ended_ms, limits.RECOUNT_MS_MIN), limits.RECOUNT_MS_MAX)
    ctx.txn.put(Table.ENDED, task.ended_key, _SET_ASIDE.pack(size, ctx.time_ms + wait_ms))
    ctx.txn.put(Table.TIMERS, keys.timer(Timer.RECOUNT, ctx.time_ms + wait_ms, task.id), b"")


def recount(ctx: ApplyContext, task: Task, freed_bytes: int = 0) -> None:
    """Count a measured task again, because its timer has fired or its result of ``freed_bytes`` was deleted."""
    size = _stored_size(ctx.txn, task)
    if size:
        release(ctx, [task.ended_key])
        count(ctx, [(task.ended_key, size - freed_bytes)])


def _stored_size(txn: ReadTxn, task: Task) -> int:
    """Return the size of a task that is counted or set aside, or 0 if it was not measured."""
    return int.from_bytes((txn.get(Table.ENDED, task.ended_key) or b"")[: keys.U32.size])


def measure_existing(ctx: ApplyContext, limit: int) -> int:
    """Examine up to ``limit`` of the tasks that finished before the limit was set, and return their number."""
    txn = ctx.txn
    progress = txn.get(Table.META, keys.MEASURED)
    if progress is None:
        return 0
    before, start = progress[: keys.U64.size], progress[keys.U64.size :]
    sizes, examined = [], 0
    while start[keys.ENDED_STATE] in t.FINISHED_STATES and examined < limit and not ctx.is_read_budget_spent:
        row = txn.first(Table.ENDED, start, bytes((start[keys.ENDED_STATE],)) + before)
        if row is None:
            start = bytes((start[keys.ENDED_STATE] + 1,))
            continue
        ended_key, size = row
        start, id = keys.after(ended_key), ended_key[keys.ENDED_ID]
        examined += 1
        task = t.unpack(id, txn.get(Table.TASKS, id) or b"")
        if not size and not is_exempt(ctx, task):
            result_bytes = len(txn.get(Table.RESULTS, id) or b"")
            ctx.read_bytes += result_bytes
            sizes.append((ended_key, measure(ctx, task, result_bytes)))
    count(ctx, sizes)
    if start[keys.ENDED_STATE] in t.FINISHED_STATES:
        txn.put(Table.META, keys.MEASURED, before + start)
    else:
        txn.delete(Table.META, keys.MEASURED)
    return examined


def is_exempt(ctx: ApplyContext, task: Task) -> bool:
    """Return whether a finished task has a retention period that the limit must not shorten.

    That is the period of its queue, or that of a promise which was completed before any task asked for it. Such a
    promise was never claimed, and ended when it was created.
    """
    is_early_promise = task.state is State.COMPLETED and not task.fence and task.created_ms == task.ended_ms
    return bool(task.flags & t.OWN_RETENTION) and (
        is_early_promise or ctx.queue_settings.get(task.queue).retention_ms(task.state) is not None
    )


def has_work(txn: ReadTxn, settings: Settings) -> bool:
    """Return whether tasks remain to be measured, or the counted tasks exceed the limit."""
    return bool(settings.finished_keep_bytes) and (
        txn.get(Table.META, keys.MEASURED) is not None
        or keys.unpack_u64(txn.get(Table.COUNTS, keys.COUNT_FINISHED_BYTES)) > settings.finished_keep_bytes
    )


def list_excess(ctx: ApplyContext, limit: int) -> list[bytes]:
    """Return the IDs of up to ``limit`` of the oldest counted tasks, which must go for the rest to fit the limit.

    The list is empty until all tasks are measured, because the oldest ones may not be counted yet.
    """
    excess = ctx.counts.value(keys.COUNT_FINISHED_BYTES) - ctx.settings.finished_keep_bytes
    if not ctx.settings.finished_keep_bytes or excess <= 0 or ctx.txn.get(Table.META, keys.MEASURED) is not None:
        return []
    ids = []
    rows_max = min(limit, excess // limits.FINISHED_TASK_OVERHEAD_BYTES + 1)
    for key, size in ctx.txn.scan(Table.KEYS, keys.COUNTED, _COUNTED_END, rows_max):
        ids.append(key[keys.COUNTED_ID])
        excess -= int.from_bytes(size)
        if excess <= 0:
            break
    return ids
