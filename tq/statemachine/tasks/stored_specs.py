"""Replaces the stored spec of an existing task."""

from tq.model.task_spec import Spec, parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.tasks.retention import as_compared, content_hash, original_content_hash, submitted_content_hash
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows.edge_rows import read_edges
from tq.statemachine.workflows.inputs import read_inputs
from tq.store import keys
from tq.store.tables import Table


def replace_spec(ctx: ApplyContext, task: Task, old: Spec, new: bytes, *, starts_run: bool = False) -> None:
    """Store a new spec, and keep the hash by which a repeated submission is recognized. The caller saves the task.

    Continue-as-new passes ``starts_run``, because it stores that hash in a row of its own.

    Raises:
        TqError: The new spec is invalid. Nothing has changed.
    """
    parse(new)
    txn = ctx.txn
    if starts_run:
        key, stored_hash = keys.original_content(task.id), original_content_hash(txn, task.id)
    else:
        key, stored_hash = keys.submitted_content(task.id), submitted_content_hash(txn, task.id)
    if stored_hash is None:
        # Dependencies and inputs were submitted with the spec, but are stored separately.
        submitted = old._replace(depends_on=read_edges(txn, task.id), inputs=read_inputs(txn, task.id))
        txn.put(Table.KEYS, key, content_hash(as_compared(submitted, ctx.state_format)))
    txn.put(Table.SPECS, task.id, new)
    task.spec_bytes = len(new)
