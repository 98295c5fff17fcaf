"""Makes sure that no retry of a recorded workflow waits for a work item or timer that has been lost."""

from tq.model import cbor
from tq.statemachine.commands import Timer
from tq.statemachine.salvage.rows import Losses, add_if_missing, read_suffixes, read_tasks
from tq.statemachine.table_scan import scan
from tq.statemachine.workflows import delegation, group, inputs, plans
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn


def rebuild(txn: Txn, losses: Losses) -> None:
    """Restore the timers of parked work items, and record a task as incomplete if its retry cannot continue."""
    work = [cbor.loads(raw) for _, raw in scan(txn, Table.KEYS, keys.GROUP_WORK)]
    queued = {id for action, id, *_ in work if action == group.RETRY_RETURNED}
    parked = {id: cbor.loads(raw)[0] for id, raw in read_suffixes(txn, keys.parked_work(b""))}
    for task in read_tasks(txn):
        if delegation.is_restarting(txn, task):
            has_work = task.id in queued or task.id in parked
            if inputs.read_delegate(txn, task.id) is None:
                has_work = plans.read_committed(txn, task) is not None  # ``salvage/plans.py`` has ensured the rest.
            if not has_work:
                losses.incomplete[task.id] = "dependencies"
    for id, due_ms in parked.items():
        if due_ms:  # Any other item waits for an order key.
            add_if_missing(txn, Table.TIMERS, keys.timer(Timer.PARKED_WORK, due_ms, id))
