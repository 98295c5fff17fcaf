"""Runs a child on a fallback worker if only that worker returns the type that the child's parent can read.

Each worker declares a hash of every task type's result type. When a durable task submits a child, the hash that the
parent's worker has for the child's type is stored with the child, as its *expectation*. The tasks of a workflow that
the child returns inherit it. A claim compares it with the workers that are connected then, so the rule also covers a
child that was queued, or had begun its steps, before the deploy.

The row ``expected_result(child)`` in KEYS has the parent's ID and the hash, and lasts until the child is purged. It is
deleted earlier if the chosen worker cannot run the child, which then returns to the current code (``handover.py``).

Rejected alternatives:

- A header that the parent's worker adds. It would be part of the task's content, so every comparison of repeats would
  have to ignore it, including those of older nodes and clients.
- Letting children inherit their parent's handover. That misses the children that were submitted earlier, and denies
  fixes to compatible ones.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from tq import limits
from tq.model.enums import State, SubmitOutcome
from tq.model.positions import SUBMIT_ITEM_OUTCOME
from tq.model.task_spec import Spec, parse_each
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.durable import pause_record, step_log
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table


def expect(ctx: ApplyContext, parent_id: bytes, raws: list[bytes], items: Sequence[Any]) -> None:
    """Store the expectations of the children that a running task has just created."""
    parent = t.read_task(ctx.txn, parent_id)
    session = ctx.sessions.get(parent.session) if parent is not None and parent.state is State.RUNNING else None
    if session is not None and (hashes := session.result_hashes):
        children = [spec for spec in _iter_created(raws, items) if spec.type in hashes]
        rows = [(keys.expected_result(spec.id), parent_id + hashes[spec.type].encode()) for spec in children]
        ctx.txn.put_many(Table.KEYS, rows)


def inherit(ctx: ApplyContext, owner_id: bytes, raws: list[bytes], items: Sequence[Any]) -> None:
    """Pass a task's expectation on to the new tasks of the workflow that it has returned."""
    if (row := ctx.txn.get(Table.KEYS, keys.expected_result(owner_id))) is not None:
        ctx.txn.put_many(Table.KEYS, [(keys.expected_result(spec.id), row) for spec in _iter_created(raws, items)])


def _iter_created(raws: list[bytes], items: Sequence[Any]) -> Iterator[Spec]:
    for spec, item in zip(parse_each(raws), items, strict=False):
        if isinstance(spec, Spec) and (not item or item[SUBMIT_ITEM_OUTCOME] == SubmitOutcome.CREATED):
            yield spec


def redirect(ctx: ApplyContext, id: bytes) -> Task | None:
    """Choose other workers for a task that has just been leased, and return it. Return None if it stays."""
    row = ctx.txn.get(Table.KEYS, keys.expected_result(id))
    task = None if row is None else t.read_task(ctx.txn, id)
    if row is None or task is None or task.is_unwinding or pause_record.read(ctx.txn, id) is not None:
        return None
    session, expected = ctx.sessions[task.session], row[limits.ID_BYTES :].decode()
    queue, type_ = ctx.queues.names[task.queue], ctx.types.names[task.type]
    if expected in session.result_hashes.values() or type_ in session.batches:
        return None
    parent = ctx.txn.get(Table.TASKS, row[: limits.ID_BYTES])
    is_read = parent is not None and t.state_of(parent) is not State.COMPLETED  # A retry can revive a failed parent.
    route = ctx.fallbacks.find_result_route(session, queue, type_, expected) if is_read else None
    header = step_log.read_header(ctx.txn, task)
    if route is not None:
        step_log.set_handovers(ctx.txn, task, 1, route, may_return=True)
    elif session.is_fallback and header.may_return and not header.record_count:
        # The chosen worker has left. Another release's fallback worker must not start the task in its place.
        ctx.txn.delete(Table.KEYS, keys.expected_result(id))
        step_log.set_handovers(ctx.txn, task, 0)
    else:
        return None
    return task


def on_mismatch(ctx: ApplyContext, task: Task) -> None:
    """Give up the expectation of a running task if a fallback worker that meets it cannot run the task."""
    worker, key = ctx.fallbacks.workers.get(task.session), keys.expected_result(task.id)
    row = None if worker is None else ctx.txn.get(Table.KEYS, key)
    if worker is not None and row is not None and row[limits.ID_BYTES :].decode() in worker.result_hashes.values():
        ctx.txn.delete(Table.KEYS, key)
