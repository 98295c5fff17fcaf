"""Pauses a durable task whose code no longer matches its step history, and applies an operator's resolution.

A paused task is ``waiting`` with reason DIVERGED. Like a suspended task, it holds no lease or slot, keeps its unique
key and its order key, and can be cancelled or reach its deadline. It is tried again automatically with backoff, because
fixed code may have been deployed. A run that diverges is not counted as an attempt. A task that a fallback worker can
try is handed over instead (``handover.py``).

Each try of a task that a *bug* has paused can repeat a step's effects. Such a task is therefore tried again only after
a worker for its type has started or stopped. Its timer merely checks for that, in case ``on_workers_changed`` has not
reached it.

Invariants:

- The pause record outlives the automatic tries, so that the backoff grows and the count of paused tasks is steady. It
  is deleted when the task stores a step, waits, fails or finishes, or when a resolution is applied.
- A resolution names the position and the record that the operator saw. It is rejected if the task has diverged
  elsewhere since.
- A resolution that may run a recorded step again is rejected unless the operator has confirmed that.
- A resolution is never appended while the task is running, because the worker numbers its own records. It is deferred,
  and applied if that try reports the same divergence.
"""

from collections.abc import Callable
from functools import cache, partial
from hashlib import blake2b
from itertools import islice
from typing import Any, Final

from tq.errors import Conflict, InvalidState, TqError, to_wire
from tq.model import step_record
from tq.model.divergence import ACTIONS_WITH_CALL, Action, Divergence, encode_resolution
from tq.model.enums import EventKind, Outcome, Reason, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.attempts.feature_queues import NEEDS_STEPS
from tq.statemachine.commands import Op, Resolve, Timer
from tq.statemachine.durable import handover, pause_record, step_log
from tq.statemachine.durable.pause_record import Pause
from tq.statemachine.log_formats import BUG_PAUSE_FORMAT, ROLLBACKS_FORMAT
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import retry_purge
from tq.statemachine.tasks.cancel import task_not_found
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import emit, load, must_load, save, to_pending, to_suspended
from tq.statemachine.workflows.dependencies import resume
from tq.store import keys
from tq.store.tables import Table

BACKOFF_MS_MIN: Final = 15_000
BACKOFF_MS_MAX: Final = 900_000
CHECKED_PAUSES_MAX: Final = 1_000  # When a session opens or ends.
NO_SUCH_RECORD_ERROR: Final = ["InvalidState", "the worker reported a divergence at a record that does not exist", ""]


def can_pause(ctx: ApplyContext, task: Task, body: list[Any]) -> bool:
    """Return whether the step record at which a worker reports a divergence exists in the task's history."""
    return Divergence(*body).position < step_log.count_records(ctx.txn, task)


def pause_task(ctx: ApplyContext, task: Task, body: list[Any]) -> None:
    """Pause a running task, and schedule its next try. ``body`` has the fields of the worker's ``Divergence``."""
    previous, divergence = pause_record.read(ctx.txn, task.id), Divergence(*body)
    header = step_log.read_header(ctx.txn, task)
    if previous is not None and header.handovers and task.session in ctx.fallbacks.workers and divergence.is_mismatch:
        body = previous.body  # An operator would resolve the mismatch with the current code, so keep showing that.
    if divergence.is_mismatch and (previous is None or previous.deferred is None) and handover.hand_over(ctx, task):
        if previous is not None:
            pause_record.write(ctx, task, previous._replace(fence=task.fence, body=body, workers=None))
        return
    # From now on, only workers that support durable tasks may claim this task.
    if divergence.is_mismatch or not header.handovers:
        step_log.set_handovers(ctx.txn, task, 0)
    if previous is None:
        history.record(ctx, task, history.PAUSED, Outcome.PAUSE, None)
        pause = Pause(task.fence, tries=1, since_ms=ctx.time_ms, body=body)
    else:  # Only the first pause is added to the attempt history. Automatic retries would push out the real attempts.
        pause = Pause(task.fence, tries=previous.tries + 1, since_ms=previous.since_ms, body=body)
    if ctx.state_format >= BUG_PAUSE_FORMAT and _is_bug(ctx, task, pause.divergence):
        pause = pause._replace(workers=_hash_workers(ctx, *_lane_of(ctx, task)))
    if ctx.state_format >= ROLLBACKS_FORMAT and task.session in ctx.fallbacks.workers and divergence.is_mismatch:
        pause = pause._replace(fallback=(ctx.sessions[task.session].name, list(divergence)))
    pause_record.write(ctx, task, pause)
    task.attempt -= 1
    task.crashes = 0  # This run ended without a crash.
    to_suspended(ctx, task, ctx.time_ms + _backoff_ms(task, pause), Reason.DIVERGED)
    # The notification that an awaited task has finished carries the waiting task's position. Assigning a new position
    # keeps notifications for an earlier wait from waking the paused task.
    task.ready_index, task.ready_ordinal = ctx.next_position()
    save(ctx, task)
    # The 0 is the number of dependencies that the task is waiting for.
    emit(ctx, EventKind.WAITING, task, 0)
    # ``deferred`` is an operator's decision that arrived during this run. Apply it if it still fits the new mismatch.
    if previous is not None and previous.deferred is not None:
        action, call, operator, allow_repeat = previous.deferred
        resolved = previous.divergence
        error = _validate(task, pause.divergence, resolved.position, resolved.recorded, Action(action), call)
        if error is None and (allow_repeat or not pause.divergence.risks_repeat(Action(action), call)):
            _apply(ctx, task, pause.divergence, Action(action), call, operator)


def on_wake_timer(ctx: ApplyContext, task: Task) -> None:
    """Make a task pending. A paused one will probably diverge again, so it goes to the end of the queue."""
    if not pause_record.is_paused(task):
        resume(ctx, task)
    elif (pause := pause_record.read(ctx.txn, task.id)) is None or _may_try(
        pause, lambda: _hash_workers(ctx, *_lane_of(ctx, task))
    ):
        # ``Event.DEPENDENCY`` is the state transition for a task whose wait has ended.
        to_pending(ctx, task, Event.DEPENDENCY)
    else:
        ctx.txn.delete(Table.TIMERS, keys.timer(Timer.WAKE, task.due_ms, task.id))
        task.due_ms = ctx.time_ms + _backoff_ms(task, pause)
        ctx.txn.put(Table.TIMERS, keys.timer(Timer.WAKE, task.due_ms, task.id), b"")
        save(ctx, task)


def on_workers_changed(ctx: ApplyContext) -> None:
    """Try the tasks that a bug has paused again, if the session that has just opened or ended can run them."""
    if ctx.state_format < BUG_PAUSE_FORMAT:
        return
    hash_workers = cache(partial(_hash_workers, ctx))
    for key, _value in list(islice(scan(ctx.txn, Table.KEYS, keys.pause()), CHECKED_PAUSES_MAX)):
        pause = pause_record.read(ctx.txn, key[keys.PAUSE_ID])
        if pause is not None and pause.workers is not None:
            task = must_load(ctx, key[keys.PAUSE_ID])
            if pause_record.is_paused(task) and _may_try(pause, partial(hash_workers, *_lane_of(ctx, task))):
                to_pending(ctx, task, Event.DEPENDENCY)


def _is_bug(ctx: ApplyContext, task: Task, divergence: Divergence) -> bool:
    [(_time_ms, row)], *_ = step_log.read_page(ctx.txn, task.id, keys.U32.pack(divergence.position), budget_bytes=0)
    return step_record.is_bug_note(row)


def _may_try(pause: Pause, hash_workers: Callable[[], bytes]) -> bool:
    return pause.workers is None or hash_workers() not in (pause.workers, b"")


def _lane_of(ctx: ApplyContext, task: Task) -> tuple[str, str, int]:
    """Return the names of a paused task's queue and type, and the bits of its lane that select its workers."""
    bits = NEEDS_STEPS | step_log.read_header(ctx.txn, task).lane_bits
    return ctx.queues.names[task.queue], ctx.types.names[task.type], bits


def _hash_workers(ctx: ApplyContext, queue: str, task_type: str, lane: int) -> bytes:
    """Return a hash of the open sessions that can run such a task, or nothing if there is none."""
    sessions = (session for session in ctx.sessions.values() if task_type in session.types)
    ids = sorted([one.id for one in sessions if ctx.fallbacks.may_claim(one.id, queue, task_type, lane)])
    return blake2b(b"".join(ids), digest_size=8).digest() if ids else b""


def is_repeat(ctx: ApplyContext, task: Task, fence: int, body: list[Any]) -> bool:
    """Return whether a report repeats the stored pause. A worker resends its report if it gets no response."""
    pause = pause_record.read(ctx.txn, task.id)
    # The record does not have the body of a fallback worker's report.
    return pause is not None and pause.fence == fence and (pause.body == body or bool(ctx.fallbacks.workers))


def resolve(ctx: ApplyContext, command: Resolve) -> object:
    """Apply an operator's resolution to paused tasks, and return ``[state, error or None]`` for each."""
    items = retry_purge.find_response(ctx, command.operation, Op.RESOLVE)
    if items is None:
        items = [_resolve_one(ctx, command, id, position) for id, position in command.tasks]
        retry_purge.save_response(ctx, command.operation, Op.RESOLVE, items)
    return items


def _resolve_one(ctx: ApplyContext, command: Resolve, id: bytes, position: int) -> list[Any]:
    """Resolve one task that the operator saw paused at ``position``, and return ``[state, error or None]``."""
    task = load(ctx, id)
    if task is None:
        return [None, to_wire(task_not_found(ctx.txn, id))]
    pause, action = pause_record.read(ctx.txn, id), Action(command.action)
    if pause is None:
        not_paused = InvalidState(f"cannot resolve task {id.hex()}: it is {task.state.name.lower()}, and not paused")
        return [int(task.state), to_wire(not_paused)]
    error = _validate(task, pause.divergence, position, command.recorded, action, command.call)
    if error is None and not command.allow_repeat and pause.divergence.risks_repeat(action, command.call):
        error = _unconfirmed_repeat_error(task, action, command.call or command.recorded)
    if error is None and task.state is State.RUNNING:
        error = _defer(ctx, task, pause, command)
    elif error is None:
        error = _apply(ctx, task, pause.divergence, action, command.call, command.by)
    return [int(task.state), None if error is None else to_wire(error)]


def _validate(
    task: Task, divergence: Divergence, position: int, recorded: str, action: Action, call: str
) -> TqError | None:
    """Return why a resolution does not fit the task's current divergence, or None.

    Args:
        position: The position of the unmatched step record that the operator saw.
        recorded: The name of that record.
        call: The call that the action applies to, if it needs one. It must be in ``divergence.held``.
    """
    prefix = f"cannot resolve task {task.id.hex()}"
    if (divergence.position, divergence.recorded) != (position, recorded):
        return Conflict(
            f"{prefix}: it is paused at `{divergence.recorded}` (position {divergence.position}), not at `{recorded}` "
            f"(position {position}). Check it again with `tq explain`"
        )
    if action in ACTIONS_WITH_CALL and call not in divergence.held:
        return Conflict(f"{prefix}: it holds no call to `{call}`. `tq explain` lists the held calls")
    return None


def _unconfirmed_repeat_error(task: Task, action: Action, name: str) -> Conflict:
    return Conflict(
        f"cannot resolve task {task.id.hex()} with {action}: the step history has an unmatched record of `{name}`, so "
        "running that call may repeat its work under a new step ID. If only its arguments or its key changed, use the "
        "recorded result (`use-recorded`). To run it anyway, allow the repeat (`--allow-repeat` or `allow_repeat`)",
        detail={"field": "allow_repeat"},
    )


def _defer(ctx: ApplyContext, task: Task, pause: Pause, command: Resolve) -> TqError | None:
    """Store a resolution until the current try ends. It can replace only the same choice or a plain retry."""
    choice = [command.action, command.call]
    if pause.deferred is not None:
        earlier_action, earlier_call, _operator, _allow_repeat = pause.deferred
        if earlier_action != Action.RETRY and [earlier_action, earlier_call] != choice:
            return Conflict(f"cannot resolve task {task.id.hex()}: it was already resolved with {earlier_action}")
    pause_record.write(ctx, task, pause._replace(deferred=[*choice, command.by, command.allow_repeat]))
    return None


def _apply(ctx: ApplyContext, task: Task, divergence: Divergence, action: Action, call: str, by: str) -> TqError | None:
    """Append a resolution to the step history, so that later replays follow it, and resume the task if it is paused.

    ``by`` is the operator's name. Returns an error if the history is full. The task must not be running.
    """
    if action is not Action.RETRY:
        name = call if action in ACTIONS_WITH_CALL else divergence.recorded
        if not step_log.append_resolution(ctx, task, encode_resolution(action, divergence.position, name, by)):
            return InvalidState(
                f"cannot resolve task {task.id.hex()}: its step history is full. Deploy code that matches the history, "
                "or cancel the task"
            )
        # This deletes only the pause record. The task stays paused until it is resumed below.
        pause_record.clear(ctx, task)
    if pause_record.is_paused(task):
        resume(ctx, task)
    return None


def _backoff_ms(task: Task, pause: Pause) -> int:
    """Return the delay before a paused task is tried again. The delay doubles with each try, up to a maximum.

    Up to a quarter is subtracted as jitter, taken from the last byte of the task ID. Tasks that one deploy paused
    together are therefore not all tried together.
    """
    doublings = min(pause.tries - 1, BACKOFF_MS_MAX.bit_length())
    delay_ms = min(BACKOFF_MS_MIN << doublings, BACKOFF_MS_MAX) if pause.workers is None else BACKOFF_MS_MAX
    return delay_ms - delay_ms * task.id[-1] // (4 * 256)
