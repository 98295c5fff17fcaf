"""Records that a finished task needs its completion hook or a notice (``tq/model/notices.py``).

``hook_submit.py`` submits them in a later entry.

The entry that finishes a watched task chooses the hook's ID, stores its template and sets a HOOK timer. It also makes
that ID a consumer of the task's result (``workflows/inputs.py``), which retains the task until the hook has completed
or is purged. A later change of the declarations therefore cannot lose the hook.

| Key in KEYS   | Value                                            |
|---------------|--------------------------------------------------|
| "ap", hook ID | watched ID and template, until the timer fires   |
| "aw", hook ID | watched ID, for as long as the hook task exists  |

Rejected alternatives:

- The queue of workflow work, which submits compensations. A million hooks would delay all groups and compensations.
- A dependency on the watched task. It would retain that task for the hook's whole retention period, and send the result
  to the worker twice.
"""

from hashlib import blake2b
from typing import Final
from uuid import UUID

from tq import limits
from tq.model.enums import NO_FAILURE, STATE_NAMES
from tq.model.hooks import check_template
from tq.model.notices import NOTICE_HEADER, PURGE_MARK_PREFIX, build_template, mark_key
from tq.model.task_spec import parse
from tq.statemachine import key_values, replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Timer
from tq.statemachine.log_formats import HOOK_QUEUES_FORMAT
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_UUID_TIME_BYTES: Final = 6
_UUID_VERSION: Final = 0x70
_UUID_VARIANT: Final = 0x80
DEFERRED: Final = b""
"""Stands for a notice's template until its timer fires."""
_FREE_SPEC_BYTES_MAX: Final = 16 * limits.KIB
_ENCODED_HEADER: Final = NOTICE_HEADER.encode()


def find_template(ctx: ApplyContext, task: Task) -> bytes | None:
    """Return the encoded hook that a task triggers by having just finished, or None. Hooks trigger no hooks."""
    template = select_template(ctx, ctx.types.names[task.type], ctx.queues.names[task.queue], STATE_NAMES[task.state])
    if template is None or task.reason in NO_FAILURE:
        return None
    is_hook = task.flags & t.HAS_PARENTS and ctx.txn.get(Table.KEYS, keys.watched_by(task.id))
    return None if is_hook else template


def select_template(ctx: ApplyContext, type_: str, queue: str, state: str) -> bytes | None:
    """Return the encoded hook for the tasks of a type and queue that finish in ``state``, or None.

    A submitter can choose a queue that no worker has ever served, and that therefore has no route. Such a task gets the
    hook of its app, if the app's API key allows that queue.
    """
    routes = ctx.hooks.by_type.get(type_)
    if not routes or queue in routes or ctx.state_format < HOOK_QUEUES_FORMAT:
        return ctx.hooks.find_template(type_, queue, state)
    app = ctx.manifests.find(type_, queue)
    if app is None or (name := app.hooks.get(type_)) is None:
        return None
    others = [other for other in ctx.manifests.by_type[type_] if type_ not in other.hooks]
    if any(queue in other.queues or queue == other.tasks[type_].queue for other in others):
        return None  # The queue belongs to another app that has a task with this name.
    for own_queue in (app.tasks[type_].queue, *sorted(app.queues)):
        for version in reversed(routes.get(own_queue, ())):
            # Another key may have declared this version, and must not learn about a task that it cannot see.
            hook = check_template(version.template)
            if (hook.type, hook.queue) == (name, app.tasks[name].queue):
                return version.template if state in version.states else None
    return None


def schedule(ctx: ApplyContext, watched_id: bytes, template: bytes, wait_ms: int) -> None:
    """Have a hook submitted after ``wait_ms``. The caller must have paused the watched task's retention."""
    id = set_timer(ctx, watched_id, template, wait_ms)
    ctx.txn.put(Table.KEYS, keys.input_consumer(watched_id, id), b"")


def set_timer(ctx: ApplyContext, watched_id: bytes, template: bytes, wait_ms: int) -> bytes:
    """Set a hook's timer without retaining the watched task, and return the hook's ID."""
    id = _new_id(ctx, watched_id)
    ctx.txn.put(Table.KEYS, keys.pending_hook(id), watched_id + template)
    ctx.txn.put(Table.TIMERS, keys.timer(Timer.HOOK, ctx.time_ms + wait_ms, id), b"")
    return id


def awaits_hook(ctx: ApplyContext, id: bytes) -> bool:
    """Return whether a hook has yet to read this task. A task that was retried can have several."""
    return any(
        ctx.txn.get(Table.KEYS, keys.pending_hook(consumer)) or ctx.txn.get(Table.KEYS, keys.watched_by(consumer)) == id
        for consumer in inputs.list_consumers(ctx.txn, id, inputs.SCANNED_MAX)
    )


def list_submitted(txn: ReadTxn, task: Task) -> list[bytes]:
    """Return the IDs of the task's hooks."""
    consumers = inputs.list_consumers(txn, task.id, inputs.SCANNED_MAX)
    ids = [consumer for consumer in consumers if txn.get(Table.KEYS, keys.watched_by(consumer)) == task.id]
    # A completed hook no longer retains the task, but its ID starts with the time at which the task finished.
    prefix = keys.watched_by(task.ended_ms.to_bytes(_UUID_TIME_BYTES))
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), limits.BATCH_TASKS_MAX) if task.ended_ms else []
    return list(dict.fromkeys(ids + [key[-limits.ID_BYTES :] for key, watched_id in rows if watched_id == task.id]))


def _new_id(ctx: ApplyContext, watched_id: bytes) -> bytes:
    """Return a UUIDv7 that is the same on all nodes."""
    bits = blake2b(watched_id + keys.POSITION.pack(*ctx.next_position()), digest_size=10).digest()
    marked = bytes((_UUID_VERSION | bits[0] & 0x0F, bits[1], _UUID_VARIANT | bits[2] & 0x3F))
    return ctx.time_ms.to_bytes(_UUID_TIME_BYTES) + marked + bits[3:]


# ---- Notices ----


def schedule_notice(ctx: ApplyContext, task: Task) -> None:
    """Set the timer for a task that ended without a worker's verdict, unless it is known to ask for no notice.

    Unlike a hook, a notice does not retain its task. The user did not ask for it, and its queue may have no worker.
    """
    if ctx.state_format < replay_only.NOTICES_FORMAT:
        return
    is_too_costly = task.spec_bytes > _FREE_SPEC_BYTES_MAX and ctx.is_read_budget_spent  # A command can cancel 1,000.
    if (is_too_costly or read_notice_template(ctx, task.id)) and not _consume_purge_mark(ctx, task.id):
        set_timer(ctx, task.id, DEFERRED, 0)


def read_notice_template(ctx: ApplyContext, id: bytes) -> bytes | None:
    """Return the encoded notice that a task's spec asks for, or None."""
    raw = ctx.txn.get(Table.SPECS, id)
    if raw is None:
        raise AssertionError(f"task {id.hex()} has no spec")
    if len(raw) > _FREE_SPEC_BYTES_MAX:
        ctx.read_bytes += len(raw)
    elif _ENCODED_HEADER not in raw:  # This is much faster than parsing.
        return None
    spec = parse(raw)
    return build_template(spec.queue) if NOTICE_HEADER in dict(spec.headers) else None


def _consume_purge_mark(ctx: ApplyContext, id: bytes) -> bool:
    if ctx.state_format < replay_only.PURGE_MARKS_FORMAT:
        return False
    return key_values.remove(ctx, mark_key(PURGE_MARK_PREFIX, str(UUID(bytes=id))))
