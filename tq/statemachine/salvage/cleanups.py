"""Restores the rows through which a task with ``wait_for_cleanup`` finds its children and continues its cleanup."""

from itertools import count

from tq.model import cbor
from tq.model.enums import FINAL_STATES, Reason, State
from tq.model.step_record import ENDING_ROW
from tq.statemachine.durable import awaited_children, cleanup_record, step_log
from tq.statemachine.durable.cleanup import wait_key
from tq.statemachine.durable.cleanup_record import Cleanup, Progress, Unwinding
from tq.statemachine.salvage.rows import Losses, add_if_missing, read_tasks
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks.task import Task
from tq.statemachine.views import queries
from tq.statemachine.workflows import group
from tq.statemachine.workflows.dependency_edges import read_state
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn


def rebuild(txn: Txn, headless: set[bytes], losses: Losses) -> None:
    """Make every cleanup continue. One that has lost its place checks its children again, which is idempotent."""
    for id in sorted(headless):
        txn.delete_many(
            Table.KEYS, [keys.cleanup(id), keys.unwinding(id), keys.compensated_child(id), keys.handled_child(id)]
        )
        awaited_children.delete(txn, id)
    work = dict(scan(txn, Table.KEYS, keys.GROUP_WORK))
    queued = {id for action, id, *_ in map(cbor.loads, work.values()) if action == group.UNDO}
    notified = {cbor.loads(raw)[1] for _, raw in scan(txn, Table.KEYS, keys.PROPAGATION_PREFIX)}
    # No log entry has the index 0.
    free_keys = (key for ordinal in count() if (key := keys.GROUP_WORK + keys.POSITION.pack(0, ordinal)) not in work)
    for task in read_tasks(txn):
        if cleanup_record.is_requested(txn, task):
            _index_children(txn, task)
        if task.is_unwinding:
            _restore_unwinding(txn, task, losses)
        if task.reason != Reason.CLEANUP:
            continue
        cleanup = cleanup_record.read(txn, task.id) or _replace_record(txn, task, losses)
        if task.id in queued or step_log.read_header(txn, task).undo_ms:
            continue
        awaited = cleanup.awaited
        if awaited and (awaited in notified or read_state(txn, awaited)[0] not in (None, *FINAL_STATES)):
            add_if_missing(txn, Table.KEYS, wait_key(task, awaited))
        else:
            restarted = cleanup._replace(uncancelled_below=step_log.count_records(txn, task))
            cleanup_record.write(txn, task.id, restarted)
            txn.put(Table.KEYS, next(free_keys), cbor.dumps([group.UNDO, task.id, b"", 0, 0]))


def _index_children(txn: Txn, task: Task) -> None:
    for number in range(step_log.count_records(txn, task)):
        if (row := txn.get(Table.HISTORY, keys.step_log_row(task.id, number))) is not None:
            awaited_children.add(txn, task.id, number, row[step_log.TIME_BYTES :])


def _restore_unwinding(txn: Txn, task: Task, losses: Losses) -> None:
    add_if_missing(txn, Table.KEYS, keys.unwinding(task.id))
    if cleanup_record.read(txn, task.id) is None:
        numbers = range(step_log.count_records(txn, task))
        rows = (txn.get(Table.HISTORY, keys.step_log_row(task.id, number)) or b"" for number in numbers)
        ending_number = next((n for n, row in enumerate(rows) if row[step_log.TIME_BYTES :] == ENDING_ROW), 0)
        unwinding = Unwinding(int(Progress.RUNNING), ending_number, attempts_max=task.attempts_max)
        cleanup_record.write(txn, task.id, _replace_record(txn, task, losses)._replace(unwinding=unwinding))


def _replace_record(txn: Txn, task: Task, losses: Losses) -> Cleanup:
    """Let a task whose outcome is unknown finish as cancelled."""
    losses.affected[task.id] = "final state"
    cleanup = Cleanup(int(State.CANCELLED), int(Reason.NONE), queries.log_time_ms(txn))
    cleanup_record.write(txn, task.id, cleanup)
    return cleanup
