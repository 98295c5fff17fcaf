"""Records which error handlers a failure has released, so that a retry can copy them (``error_handlers.py``).

An empty row under ``keys.released_handlers(parent) + handler`` lasts until the parent's retry or the handler's purge.
It retains the handler as long as the parent (``retention_refs.py``).
"""

from collections.abc import Iterable

from tq.model.task_spec import ON_FAILURE
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.log_formats import RENEWED_HANDLERS_FORMAT
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import inputs, records
from tq.statemachine.workflows.edge_rows import read_edges
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def record_release(ctx: ApplyContext, task: Task, edges: Iterable[tuple[bytes, int]]) -> None:
    """Remember that a task has been released by a failure, if it is an error handler."""
    for parent, condition in edges:
        if condition == ON_FAILURE and ctx.state_format >= RENEWED_HANDLERS_FORMAT and _handles(ctx.txn, task, parent):
            ctx.txn.put(Table.KEYS, keys.released_handlers(parent) + task.id, b"")


def _handles(txn: ReadTxn, task: Task, parent: bytes) -> bool:
    """Return whether ``on_failure`` has added the task. An ordinary dependency on a failure is resolved only once."""
    workflow = records.find_creator(txn, task)
    if workflow is None or (parent, "") not in inputs.read_inputs(txn, task.id):
        return False
    if not records.is_own_part(txn, workflow.id, task.id):
        return task.member is not None and task.member.is_step
    parts = records.read_parts_from(txn, workflow.id, records.read_part_number(txn, task.id), 1)
    return any(part.is_error_handler for part in parts)


def list_retaining(txn: ReadTxn, id: bytes) -> list[bytes]:
    """Return the failed parents whose retry would copy the task ``id``."""
    failed = [parent for parent, condition in read_edges(txn, id) if condition == ON_FAILURE]
    return [parent for parent in failed if txn.get(Table.KEYS, keys.released_handlers(parent) + id) is not None]
