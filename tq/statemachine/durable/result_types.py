"""Keeps a durable task and its children on a release that returns the types that the task can read.

Each worker declares a hash of every task type's result type. When a durable task submits a child, the hash that the
parent's worker has for the child's type is stored as the parent's *expectation* (``expectation_record.py``). A worker
that later runs one of the parent's steps replaces it with its own hash. A claim compares the expectation with the
workers that are connected then, so the rules also cover tasks that were queued, or had begun, before the deploy:

- A child goes to a fallback worker if only that worker meets the expectation. So do the tasks of a workflow that the
  child returns. If that worker cannot run the child, it returns to the current code (``handover.py``).
- A parent that has yet to read a child goes to that worker too. The current code could otherwise add a step before it
  reaches the old result, and the history would then fit neither release.

Rejected alternatives:

- A header that the parent's worker adds. It would be part of the task's content, so every comparison of repeats would
  have to ignore it, including those of older nodes and clients.
- Letting children inherit their parent's handover. That misses the children that were submitted earlier, and denies
  fixes to compatible ones.
- Only letting the children follow their parent's latest worker. That strands a parent whose child has already finished.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from tq import limits
from tq.model.enums import State, SubmitOutcome
from tq.model.positions import SUBMIT_ITEM_OUTCOME
from tq.model.step_record import Kind, peek_key
from tq.model.task_spec import Spec, parse_each
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.durable import expectation_record, pause_record, record_ids, step_log
from tq.statemachine.durable.expectation_record import Expectations
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.store import keys
from tq.store.tables import Table

_RESULT: Final = bytes([Kind.RESULT])


def expect(ctx: ApplyContext, parent_id: bytes, raws: list[bytes], items: Sequence[Any]) -> None:
    """Store the expectations for the children that a running task has just created."""
    parent = t.read_task(ctx.txn, parent_id)
    session = ctx.sessions.get(parent.session) if parent is not None and parent.state is State.RUNNING else None
    if session is None or not (hashes := session.result_hashes):
        return
    children = [spec for spec in _iter_created(raws, items) if spec.type in hashes]
    rows = {type_: Expectations(parent_id, type_, {}).encode() for type_ in dict.fromkeys(s.type for s in children)}
    ctx.txn.put_many(Table.KEYS, [(keys.expected_result(spec.id), rows[spec.type]) for spec in children])
    stored = expectation_record.read(ctx.txn, parent_id)
    if (expected := stored.hashes | {type_: hashes[type_] for type_ in rows}) != stored.hashes:
        expectation_record.write(ctx.txn, parent_id, stored._replace(hashes=expected))


def inherit(ctx: ApplyContext, owner_id: bytes, raws: list[bytes], items: Sequence[Any]) -> None:
    """Apply the expectation for a task to the new tasks of the workflow that it has returned."""
    if (owner := expectation_record.read(ctx.txn, owner_id)).parent:
        row = Expectations(owner.parent, owner.awaited_type, {}).encode()
        ctx.txn.put_many(Table.KEYS, [(keys.expected_result(spec.id), row) for spec in _iter_created(raws, items)])


def _iter_created(raws: list[bytes], items: Sequence[Any]) -> Iterator[Spec]:
    for spec, item in zip(parse_each(raws), items, strict=False):
        if isinstance(spec, Spec) and (not item or item[SUBMIT_ITEM_OUTCOME] == SubmitOutcome.CREATED):
            yield spec


def redirect(ctx: ApplyContext, id: bytes) -> Task | None:
    """Choose other workers for a task that has just been leased, and return it. Return None if it stays."""
    stored = expectation_record.read(ctx.txn, id)
    task = t.read_task(ctx.txn, id) if stored.parent or stored.hashes else None
    if task is None or task.is_unwinding or pause_record.read(ctx.txn, id) is not None:
        return None
    return task if _redirect_child(ctx, task, stored) or _redirect_parent(ctx, task, stored) else None


def _redirect_child(ctx: ApplyContext, task: Task, stored: Expectations) -> bool:
    session, expected = ctx.sessions[task.session], _find_expected(ctx, stored)
    if expected is None or expected == session.result_hashes.get(stored.awaited_type):
        return False
    queue, type_ = ctx.queues.names[task.queue], ctx.types.names[task.type]
    parent, own = ctx.txn.get(Table.TASKS, stored.parent), session.result_hashes.get(type_)
    is_read = parent is not None and t.state_of(parent) is not State.COMPLETED  # A retry can revive a failed parent.

    def fits(hashes: Mapping[str, str]) -> bool:
        return hashes.get(stored.awaited_type) == expected and hashes.get(type_) != own

    route = ctx.fallbacks.find_result_route(session.id, queue, type_, fits) if is_read and own else None
    header = step_log.read_header(ctx.txn, task)
    if route is not None:
        step_log.set_handovers(ctx.txn, task, 1, route, may_return=True)
    elif session.is_fallback and header.may_return and not header.record_count:
        # The chosen worker has left. Another release's fallback worker must not start the task in its place.
        expectation_record.write(ctx.txn, task.id, stored._replace(parent=b""))
        step_log.set_handovers(ctx.txn, task, 0)
    else:
        return False
    return True


def _redirect_parent(ctx: ApplyContext, task: Task, stored: Expectations) -> bool:
    own = ctx.sessions[task.session].result_hashes
    changed = {type_: expected for type_, expected in stored.hashes.items() if own.get(type_, expected) != expected}
    if not changed or stored.was_redirected:  # The second time, the fallback worker has returned the task.
        return False
    queue, type_ = ctx.queues.names[task.queue], ctx.types.names[task.type]
    route = ctx.fallbacks.find_result_route(task.session, queue, type_, lambda each: changed.items() <= each.items())
    if route is None or not _has_unread_child(ctx, task.id):
        return False
    expectation_record.write(ctx.txn, task.id, stored._replace(was_redirected=True))
    step_log.set_handovers(ctx.txn, task, 1, route, may_return=True)
    return True


def _has_unread_child(ctx: ApplyContext, id: bytes) -> bool:
    """Return whether a task's history names a task or group whose result it does not contain."""
    ids_by_key: dict[bytes, set[bytes]] = {}
    result_keys: set[bytes] = set()
    cursor: bytes | None = b""
    while cursor is not None:
        page, cursor, read_bytes = step_log.read_page(ctx.txn, id, cursor, limits.STEP_LOG_PAGE_BYTES)
        ctx.read_bytes += read_bytes
        for _time_ms, record in page:
            if ids := record_ids.read_ids(record, ctx.state_format):
                ids_by_key.setdefault(peek_key(record), set()).update(ids)
            elif record[1:2] == _RESULT:
                result_keys.add(peek_key(record))
    read = set[bytes]().union(*[ids for key, ids in ids_by_key.items() if key in result_keys])
    return any(ids - read for ids in ids_by_key.values())


def _find_expected(ctx: ApplyContext, child: Expectations) -> str | None:
    return expectation_record.read(ctx.txn, child.parent).hashes.get(child.awaited_type) if child.parent else None


def on_mismatch(ctx: ApplyContext, task: Task) -> None:
    """Give up the expectation for a running task if a fallback worker that meets it cannot run the task."""
    if (worker := ctx.fallbacks.workers.get(task.session)) is not None:
        stored = expectation_record.read(ctx.txn, task.id)
        if (expected := _find_expected(ctx, stored)) and expected == worker.result_hashes.get(stored.awaited_type):
            expectation_record.write(ctx.txn, task.id, stored._replace(parent=b""))
