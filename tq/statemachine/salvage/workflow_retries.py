"""Makes sure that no retry of a recorded workflow waits for a work item or timer that has been lost."""

from __future__ import annotations

from tq.model import cbor
from tq.statemachine.commands import Timer
from tq.statemachine.limits import key_limits
from tq.statemachine.salvage.rows import Losses, read_suffixes, read_tasks
from tq.statemachine.table_scan import scan
from tq.statemachine.views import queries
from tq.statemachine.workflows import delegation, group, inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn


def rebuild(txn: Txn, losses: Losses) -> None:
    """Restore the timers of parked work items, and record a task as incomplete if its retry cannot continue."""
    work = [cbor.loads(raw) for _, raw in scan(txn, Table.KEYS, keys.GROUP_WORK)]
    queued = {id for action, id, *_ in work if action == group.RETRY_RETURNED}
    parked = {id for id, _ in read_suffixes(txn, keys.parked_work(b""))}
    timed = {key[keys.TIMER_ID] for key, _ in scan(txn, Table.TIMERS, bytes([Timer.PARKED_WORK]))}
    due = {id for id in parked if group.read(txn, id) is not None}
    for task in read_tasks(txn):
        if not delegation.is_restarting(txn, task):
            continue
        if inputs.read_delegate(txn, task.id) is None or not (task.id in queued or task.id in parked):
            losses.incomplete[task.id] = "dependencies"
        elif task.id not in queued and key_limits.has_order_turn(txn, task):
            due.add(task.id)
    now_ms = queries.log_time_ms(txn)
    txn.put_many(Table.TIMERS, [(keys.timer(Timer.PARKED_WORK, now_ms, id), b"") for id in sorted(due - timed)])
