"""Makes sure that no plan creates a workflow with a gap, or waits for a work item that has been lost."""

from tq import limits
from tq.errors import InvalidState, to_wire
from tq.model import cbor
from tq.statemachine import stored_text
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.salvage.rows import Losses, read_suffixes
from tq.statemachine.table_scan import scan, scan_range
from tq.statemachine.tasks.task import read_task
from tq.statemachine.views import queries
from tq.statemachine.workflows import delegation, group, parked_work, plans, records
from tq.statemachine.workflows.plans import Plan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


def rebuild(txn: Txn, losses: Losses) -> None:
    """Repair all plans. ``workflow_retries.py`` then gives each parked work item its timer."""
    work = [cbor.loads(raw) for _, raw in scan(txn, Table.KEYS, keys.GROUP_WORK)]
    busy = {id for action, id, *_ in work if action in (group.PLAN, group.RETRY_RETURNED)}
    busy |= {id for id, _raw in read_suffixes(txn, keys.parked_work(b""))}
    for plan in plans.read_all(txn):
        is_returned = plan.is_committed and plan.owner is not None
        owner = read_task(txn, plan.owner[0]) if plan.owner and is_returned else None
        is_whole = _has_all_rows(txn, plan)
        if (is_returned and owner is None) or not (is_whole or plan.is_committed):
            txn.delete(Table.KEYS, keys.plan(plan.id))  # An uploader gets an error, and nothing has started.
            continue
        if not is_whole:
            error = to_wire(stored_text.PLAN_LOST().to_error(InvalidState))
            plans.write(txn, plan._replace(error=stored_text.store_error(error, FORMAT)))
            losses.affected[plan.owner[0] if plan.owner else plan.workflow] = "calls of a workflow"
        if owner is not None:
            txn.put(Table.KEYS, keys.committed_plan(owner.id), plan.id)
        if owner is None and plan.id not in busy:
            _park(txn, plan, b"")
        elif owner is not None and delegation.is_restarting(txn, owner) and busy.isdisjoint([plan.id, owner.id]):
            _park(txn, plan, plans.position_of(owner))
    _delete_dangling_rows(txn, busy)


def _has_all_rows(txn: ReadTxn, plan: Plan) -> bool:
    if plan.error is not None:
        return True
    is_unattached = plan.is_committed and plan.owner is not None and plan.is_creating
    if is_unattached and records.read(txn, plan.workflow) is None:
        return False
    numbers = range(plan.created, plan.stored)
    return all(txn.get(Table.KEYS, keys.plan_request(plan.id, number)) is not None for number in numbers)


def _park(txn: Txn, plan: Plan, position: bytes) -> None:
    parked_work.write(txn, plan.id, plans.work_item(plan.id, position), queries.log_time_ms(txn))


def _delete_dangling_rows(txn: Txn, busy: set[bytes]) -> None:
    for prefix in (keys.committed_plan(b""), keys.creating_plan(b"")):
        for key, id in scan(txn, Table.KEYS, prefix):
            plan = plans.read(txn, id)
            if plan is None or (plan.owner is None and not plan.is_creating):
                txn.delete(Table.KEYS, key)
    prefix = keys.plan_rows(b"")
    for key, _value in scan_range(txn, Table.KEYS, prefix, keys.prefix_end(prefix), 1):  # Rows can be large.
        id = key.removeprefix(prefix)[: limits.ID_BYTES]
        if id not in busy and plans.read(txn, id) is None:
            txn.delete(Table.KEYS, key)
