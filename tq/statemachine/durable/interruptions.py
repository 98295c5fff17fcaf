"""Holds the compensations of interrupted work, because a request that the work has sent can still take effect.

Workers report the interruptions that they see, and the leader turns those into UNDOS_HOLD commands. The broker ends
some attempts itself: after a timeout, a deadline, a grace period or a lost lease. It then holds the compensations in
the same entry, because the worker's report could arrive too late or never.

A hold normally delays the start of a task's compensation (``undo.py``). A child that its saga does not await can be
interrupted after that start, so a hold during a cleanup postpones the compensations of children instead.
"""

from tq import limits
from tq.model.enums import Reason, State
from tq.model.task_spec import parse
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import UndosHold
from tq.statemachine.durable import compensated_children, step_log, undo
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import load
from tq.statemachine.workflows import dependencies
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def list_to_hold(txn: ReadTxn, interrupted: list[tuple[bytes, bool]]) -> list[bytes]:
    """Return the tasks whose compensations must wait for interrupted work.

    Each item is the ID of a task that was interrupted, and whether its own compensations must wait too.
    """
    cache: compensated_children.UndoCache = {}
    ids = [id for id, holds_own in interrupted if holds_own]
    for id in dict(interrupted):
        ids += [saga.id for saga in compensated_children.find_cleanup_sagas(txn, id, cache)]
    return [id for id in dict.fromkeys(ids) if undo.can_hold(txn, id) or _is_compensating(txn, id)]


def hold_all(ctx: ApplyContext, command: UndosHold) -> None:
    """Hold the compensation of each of the command's tasks that exists."""
    for id in command.ids:
        _hold(ctx, id)


def hold_sagas(ctx: ApplyContext, task: Task) -> None:
    """Hold the compensations that cover a running child, whose attempt the broker is about to end."""
    if ctx.state_format < replay_only.CHILD_HOLDS_FORMAT:
        return
    if task.state is State.RUNNING and compensated_children.may_be_child(task):
        for saga in compensated_children.find_cleanup_sagas(ctx.txn, task.id, ctx.undo_cache):
            _hold(ctx, saga.id)


def _hold(ctx: ApplyContext, id: bytes) -> None:
    is_old_format = ctx.state_format < replay_only.CHILD_HOLDS_FORMAT
    if _is_compensating(ctx.txn, id) and not is_old_format:
        _hold_remaining(ctx, id)
    elif (task := undo.find_owner(ctx.txn, id)) is not None:
        undo.hold(ctx, task)


def _is_compensating(txn: ReadTxn, id: bytes) -> bool:
    """Return whether the task's cleanup has reached its compensations, and can still postpone them."""
    raw = txn.get(Table.TASKS, id)
    return raw is not None and t.reason_of(raw) == Reason.CLEANUP and step_log.read_header_of(txn, id).is_undone


def _hold_remaining(ctx: ApplyContext, id: bytes) -> None:
    """Postpone a cleanup's current compensation if it undoes a child. ``undo_submit.py`` postpones the later ones."""
    header, until_ms = step_log.read_header_of(ctx.txn, id), ctx.time_ms + ctx.settings.lease_ms
    if header.held_until_ms == until_ms:
        return
    step_log.write_header(ctx.txn, id, header._replace(held_until_ms=until_ms))
    start, stop = keys.undo(id, header.undos_pending_below), keys.undo(id, limits.STEP_LOG_ROWS_END)
    if (row := ctx.txn.first(Table.HISTORY, start, stop)) is not None:
        _key, raw = row
        ctx.read_bytes += len(raw)
        spec = parse(raw)
        if compensated_children.find_child(spec) and (compensation := load(ctx, spec.id)) is not None:
            dependencies.postpone(ctx, compensation, until_ms)
