"""When a task ends in any way but completed, what it did is undone: the undos that came with its memory are submitted.

The last step's comes first. Each depends on any end of the one before, and takes the task that it undoes as an input:
so that, with its memory, stays until all are done.

Who said that it is over (a handler that no retry can help, a cancel, the deadline) is believed at once; else, also
if a task that its function waited for has no attempts left, or tq cannot keep what it returned, there is time to
mend it and to retry it by hand, a day unless it says ``undo_after``. An attempt that was cut off may still run a
step: it has a lease longer to notice. From the first undo on a task cannot be retried, and before it not purged.

The times are timers UNDO. The undos themselves are work in slices (``undo_submit.py``), since there may be many. One
that is refused for now, by a full queue, is tried again in a while, and the others wait for it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from tq import limits
from tq.errors import InvalidState
from tq.model.enums import FINAL_STATES, IMMEDIATE_UNDO_REASONS, State
from tq.model.task_spec import parse
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.commands import Timer
from tq.statemachine.durable import step_log
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import group
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

BACKOFF_RANGE_MS: Final = (limits.SECOND_MS, limits.MINUTE_MS)
"""The shortest and the longest wait for room: a tenth of the time since the end, as many tasks may wait for long."""
SUCCESSORS_MAX: Final = 1_000
"""That are looked at."""


def schedule(entry: ApplyContext, task: Task, *, was_interrupted: bool) -> None:
    """A task has ended, and did not complete."""
    known = step_log.read_header(entry.txn, task)
    if not known.undo_count or known.is_undone:
        return
    wait_ms = entry.settings.lease_ms if was_interrupted else 0
    if not _is_failure_final(task):
        own_ms = entry.load_spec(task.id).undo_after_ms
        entry.read_bytes += task.spec_bytes
        wait_ms = max(wait_ms, limits.UNDO_AFTER_MS_DEFAULT if own_ms is None else own_ms)
    if wait_ms:
        _set_timer(entry, task.id, known, entry.time_ms + wait_ms)
    else:
        _start(entry, task.id, known)


def start_early(entry: ApplyContext, task: Task) -> None:
    """Somebody cancels a task that has ended: nobody will retry it. What gives an attempt time to notice stays."""
    known = step_log.read_header(entry.txn, task)
    if not known.undo_ms or known.is_undone or _is_failure_final(task):
        return
    noticed_ms = task.ended_ms + entry.settings.lease_ms
    if noticed_ms > entry.time_ms and _was_timed_out(entry.txn, task):
        _set_timer(entry, task.id, known, noticed_ms)
    else:
        _start(entry, task.id, known)


def on_timer(entry: ApplyContext, task: Task) -> None:
    _start(entry, task.id, step_log.read_header(entry.txn, task))


def clear_timer(entry: ApplyContext, task: Task) -> None:
    """It is retried, or leaves."""
    known = step_log.read_header(entry.txn, task)
    if known.undo_ms:
        _set_timer(entry, task.id, known, 0)


def is_pending(txn: ReadTxn, task: Task) -> bool:
    """Some of its undos are not submitted yet."""
    known = step_log.read_header(txn, task)
    return bool(known.undo_ms or known.undos_pending_below)


def validate_retry(txn: ReadTxn, task: Task) -> InvalidState | None:
    known = step_log.read_header(txn, task)
    if not known.is_undone:
        return None
    if known.has_successor:
        return InvalidState(stored_text.RETRY_AFTER_RERUN.format(id=known.successor.hex()))
    return InvalidState(stored_text.RETRY_AFTER_UNDO)


def validate_purge(txn: ReadTxn, task: Task) -> InvalidState | None:
    if not is_pending(txn, task):
        return None
    if _is_failure_final(task) or step_log.read_header(txn, task).is_undone:
        return InvalidState(stored_text.PURGE_DURING_UNDO)
    return InvalidState(stored_text.PURGE_BEFORE_UNDO)


def validate_reuse(txn: ReadTxn, task: Task, rows: Collection[int]) -> InvalidState | None:
    """Why a new task cannot take over just these rows of an ended one: what one undoes, no other may build on."""
    known = step_log.read_header(txn, task)
    if not known.undo_count:
        return None
    undone = step_log.records_with_undo(txn, task.id)
    if is_pending(txn, task) and (known.is_undone or _is_failure_final(task)):
        return InvalidState("cannot run the task again while its steps are being compensated. Try again afterwards")
    if known.is_undone and not undone.isdisjoint(rows):
        why = f"task {known.successor.hex()} took them over" if known.has_successor else "they were compensated"
        return InvalidState(
            f"cannot reuse the task's steps because {why}. Run it again from the beginning, or from its first step "
            "that has an `undo`"
        )
    heir = _find_last_successor(txn, known)
    if heir is not None and (heir.state not in FINAL_STATES or is_pending(txn, heir)):
        return InvalidState(
            f"the task was already run again as task {heir.id.hex()}, which may still compensate its steps. Cancel "
            "that task, and try again when its compensation has finished"
        )
    if is_pending(txn, task) and not undone.issubset(rows):
        return InvalidState(
            "cannot run the task again from this step: the steps that would be repeated have not been compensated. "
            "Cancel the task to start its compensation immediately, then run it again"
        )
    return None


def transfer(entry: ApplyContext, task: Task, heir: Task) -> None:
    """Another task has taken over what it remembers, and undoes that if it does not complete."""
    known = step_log.read_header(entry.txn, task)
    if not known.is_undone and step_log.read_header(entry.txn, heir).undo_count:
        _set_timer(entry, task.id, known._replace(is_undone=True, successor=heir.id), 0)


def find_final_undo(txn: ReadTxn, task: Task) -> bytes | None:
    """The undo after whose end all that it did is undone."""
    known = step_log.read_header(txn, task)
    row = (
        txn.first(Table.HISTORY, keys.undo(task.id, 0), keys.undo(task.id, known.record_count))
        if known.undo_count
        else None
    )
    id = None if row is None else parse(row[1]).id
    return id if id is not None and txn.get(Table.TASKS, id) is not None else None


def _find_last_successor(txn: ReadTxn, known: step_log.Header) -> Task | None:
    """Who has taken over what a task did, and was not run again itself; None: nobody, or it is gone."""
    heir = None
    for _ in range(SUCCESSORS_MAX):
        raw = txn.get(Table.TASKS, known.successor) if known.has_successor else None
        if raw is None:
            break
        heir = t.unpack(known.successor, raw)
        known = step_log.read_header(txn, heir)
    return heir


def _was_timed_out(txn: ReadTxn, task: Task) -> bool:
    """Its last attempt."""
    for row, _bytes in history.read_rows_reversed(txn, task):
        if row[0] != history.STALE:
            return (row[0], row[4]) == (history.TIMED_OUT, task.ended_ms)
    return False


def _is_failure_final(task: Task) -> bool:
    """Somebody has said so who is believed."""
    return task.state is State.CANCELLED or task.reason in IMMEDIATE_UNDO_REASONS


def _start(entry: ApplyContext, id: bytes, known: step_log.Header) -> None:
    _set_timer(
        entry,
        id,
        known._replace(undos_pending_below=known.undos_pending_below or known.record_count, is_undone=True),
        0,
    )
    group.queue_work(entry, [group.UNDO, id, b"", 0, 0])


def retry_later(entry: ApplyContext, task: Task, known: step_log.Header) -> None:
    """In a while."""
    least_ms, most_ms = BACKOFF_RANGE_MS
    wait_ms = min(max((entry.time_ms - task.ended_ms) // 10, least_ms), most_ms)
    _set_timer(entry, task.id, known, entry.time_ms + wait_ms)


def _set_timer(entry: ApplyContext, id: bytes, known: step_log.Header, at_ms: int) -> None:
    """And write its head; 0: none."""
    if known.undo_ms:
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.UNDO, known.undo_ms, id))
    if at_ms:
        entry.txn.put(Table.TIMERS, keys.timer(Timer.UNDO, at_ms, id), b"")
    step_log.write_header(entry.txn, id, known._replace(undo_ms=at_ms))
