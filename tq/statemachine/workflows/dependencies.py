"""Tasks that depend on others: when one may run, and when it never will.

Theory. An edge says what must become of a *parent* for its *child* to run: success, failure, or any end. While one of
its edges is undecided, a child is ``waiting``. The entry that ends a parent writes down, as *news*, how it ended; that
decides its edges for good, whatever becomes of it later. At the end of each entry (``group_moves.finish``) news is told
in the order in which it came, up to DEPENDENTS_SLICE edges; what is left is told by DEPENDENTS_STEP, which the leader
proposes. So a task may have any number of children, and each edge costs the same.

A child whose last edge is met goes on as if it were submitted then, less its deadline. One with an edge that cannot be
met is skipped; that is an end as any other, so it is told to its own children.

What they have in the store is in ``dependency_edges.py``.

Rejected: to count a child's edges down in its own row (a row of a thousand edges, written a thousand times); to tell
all children at once (an entry without a bound).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tq import limits
from tq.model import cbor
from tq.model.enums import FINAL_STATES, EventKind, Reason, State
from tq.model.task_spec import ON_DONE, ON_SUCCESS, Inputs, Spec
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT, DependentsStep
from tq.statemachine.durable.suspension_record import is_suspended
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.id_resolution import with_resolved_parents
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import (
    ENDED,
    RETRIED,
    emit,
    enqueue,
    load,
    must_load,
    notify_children,
    pause_retention,
    release_input,
    release_inputs,
    save,
    start_time_limits,
    to_final,
    to_pending,
    to_waiting,
)
from tq.statemachine.workflows import deadlocks, group, inputs
from tq.statemachine.workflows.dependency_edges import (
    EDGE,
    NOTIFICATIONS_END,
    TIMES,
    Edges,
    SkipCause,
    evaluate,
    is_unreleased,
    notification_range,
    read_edges,
    read_skip_cause,
    skip_reason,
    with_replacements,
)
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn

NO_TIMES: Final = TIMES.pack(0, 0, 0, 0)
_RESUMED_ORDINAL_BASE: Final = 1 << 31  # of any entry


# ---- from the submission on ---------------------------------------------------------------------------


def begin_waiting(entry: ApplyContext, task: Task, spec: Spec) -> None:
    """A new task with edges; all that they name are there."""
    task.flags |= t.HAS_PARENTS
    # A task of this very batch may have replaced a parent since the batch was validated.
    spec = with_resolved_parents(
        spec, debounce.find_replacements(entry.txn, [parent for parent, _on in spec.depends_on])
    )
    times = TIMES.pack(spec.delay_ms, spec.not_before_ms or 0, spec.expires_in_ms or 0, spec.deadline_ms or 0)
    _put_edges(entry, task.id, times, (), spec.depends_on)
    if spec.inputs:
        _register_inputs(entry, task, spec.inputs)
    _evaluate_edges(entry, task, Event.SUBMIT, None)


def retry(entry: ApplyContext, task: Task, delay_ms: int | None) -> bool:
    """An ended task that was never released has its edges judged anew. False: it has none, or was released.

    ``delay_ms``: if it need not wait; None: its own.
    """
    if not is_unreleased(entry.txn, task):
        return False
    _delete_skip_cause(entry.txn, task)
    _evaluate_edges(entry, task, Event.RETRY, delay_ms)
    return True


def transfer_children(entry: ApplyContext, heir: bytes, task: Task) -> None:
    """A new task took the place of this one. It stays until all that depend on this one know of it."""
    if task.flags & t.HAS_CHILDREN:
        mark_parent(entry, heir)
        entry.txn.put(Table.KEYS, keys.input_consumer(heir, task.id), b"")


def delete_edges(entry: ApplyContext, task: Task) -> Edges:
    """An ended task leaves. Returns its edges."""
    if not task.flags & t.HAS_PARENTS:
        return ()
    edges = read_edges(entry.txn, task.id)
    _delete_skip_cause(entry.txn, task)
    entry.txn.delete(Table.KEYS, keys.parents(task.id))
    for parent, _on in edges:
        entry.txn.delete(Table.KEYS, keys.dependent(parent, task.id))
    return edges


def request_delivery(entry: ApplyContext, _command: DependentsStep) -> None:
    entry.has_workflow_work = True


def deliver_notification(entry: ApplyContext, room: int) -> int:
    """The first news to up to ``room`` edges. Returns what it took of that; 0: there is none."""
    txn = entry.txn
    first = txn.first(Table.KEYS, keys.PROPAGATION_PREFIX, NOTIFICATIONS_END)
    if first is None:
        return 0
    key, raw = first
    what, parent, state, reason, until, *heirs = news = cbor.loads(raw)
    if what == RETRIED and until is None:  # whoever was skipped because of it by now
        until = news[4] = keys.POSITION.pack(*entry.next_position())
        txn.put(Table.KEYS, key, cbor.dumps(news))
    rows = txn.scan(Table.KEYS, *notification_range(key, news), room)
    for row, _ in rows:
        txn.delete(Table.KEYS, row)
        _, _, _, place, id, on = keys.CHILD.unpack(row)
        child = load(entry, id)
        if child is None or keys.POSITION.pack(child.ready_index, child.ready_ordinal) != place:
            continue
        if what == ENDED and child.state is State.WAITING and is_suspended(child):
            resume(entry, child)
        elif what == ENDED and child.state is State.WAITING and reason == Reason.REPLACED:
            _follow_replacement(entry, child, parent, on, debounce.find_replacement(txn, *heirs))
        elif what == ENDED and child.state is State.WAITING:
            _resolve_edge(entry, child, SkipCause(parent, on, State(state)), reason)
        elif what == RETRIED and child.state is State.SKIPPED:
            _restore_skipped(entry, child)
    if len(rows) < room:
        txn.delete(Table.KEYS, key)
        for heir in heirs:
            release_input(entry, heir, parent)
    return max(1, len(rows))


# ---- inside -------------------------------------------------------------------------------------------


def _evaluate_edges(entry: ApplyContext, task: Task, event: Event, delay_ms: int | None) -> None:
    txn = entry.txn
    raw = txn.get(Table.KEYS, keys.parents(task.id))
    assert raw is not None, f"task {task.id.hex()} has no dependency record"
    start_time_limits(entry, task, None, TIMES.unpack_from(raw)[3] or None)
    to_waiting(entry, task, event)
    task.ready_index, task.ready_ordinal = entry.next_position()
    former = read_edges(txn, task.id)
    edges = with_replacements(txn, former)
    if event is not Event.SUBMIT or edges != former:  # a submission has just written its edges
        _put_edges(entry, task.id, raw, former, edges)
    found = evaluate(txn, edges)
    if isinstance(found, tuple):
        (parent, on, state), why = found
        assert state is not None, f"task {task.id.hex()} depends on {parent.hex()}, which does not exist"
        _skip(entry, task, SkipCause(parent, on, state), why)
    elif not found:
        _release(entry, task, delay_ms)
    else:
        place = keys.POSITION.pack(task.ready_index, task.ready_ordinal)
        txn.put_many(Table.KEYS, [(keys.child(parent, ENDED, place, task.id, on), b"") for parent, on in found])
        if entry.state_format < WORKFLOW_RULES_FORMAT:  # otherwise _put_edges has marked every parent
            mark_parents(entry, [parent for parent, _on in found])
        task.state_value = len(found)
        save(entry, task)
        emit(entry, EventKind.WAITING, task, len(found))


def _register_inputs(entry: ApplyContext, task: Task, taken: Inputs) -> None:
    ids = list(dict.fromkeys([id for id, _to in taken]))
    for id, raw in mark_parents(entry, ids).items():
        if t.state_of(raw) in FINAL_STATES:
            parent = must_load(entry, id)
            if not inputs.has_consumer(entry.txn, parent):
                pause_retention(entry, parent)
    inputs.save(entry.txn, task.id, taken)


def mark_parent(entry: ApplyContext, parent: bytes) -> None:
    """Flag a task or group as a parent, so that its children are notified when it finishes."""
    mark_parents(entry, [parent])


def mark_parents(entry: ApplyContext, parents: Sequence[bytes]) -> dict[bytes, bytes]:
    """Flag tasks and groups as parents. Return the previous headers of the tasks among them, by ID.

    One entry can name 10,000 parents, so the flag is set in the packed header wherever nothing else can change.
    """
    headers = entry.txn.get_many(Table.TASKS, parents)
    flagged = []
    for parent in parents:
        raw = headers.get(parent)
        if raw is None:
            found = group.load(entry, parent)
            if found is not None:
                found.has_children = True
        elif not (flags := raw[t.FLAGS_OFFSET]) & t.CHILDREN_BIT:
            raw = raw[: t.FLAGS_OFFSET] + bytes((flags | t.CHILDREN_BIT,)) + raw[t.FLAGS_OFFSET + 1 :]
            if flags & t.IN_GROUP_BIT:
                save(entry, t.unpack(parent, raw))  # also updates the group's counts
            else:
                flagged.append((parent, raw))
    entry.txn.put_many(Table.TASKS, flagged)
    return headers


def _put_edges(entry: ApplyContext, child: bytes, times: bytes, former: Edges, edges: Edges) -> None:
    """times: what begins with them. former: the edges that it had."""
    txn = entry.txn
    txn.put(Table.KEYS, keys.parents(child), times[: TIMES.size] + b"".join([EDGE.pack(*edge) for edge in edges]))
    if entry.state_format >= WORKFLOW_RULES_FORMAT:  # see askers.py
        txn.delete_many(Table.KEYS, [keys.dependent(parent, child) for parent, _on in former])
        txn.put_many(Table.KEYS, [(keys.dependent(parent, child), b"") for parent, _on in edges])
        mark_parents(entry, [parent for parent, _on in edges])


def _redirect_edge(entry: ApplyContext, child: Task, parent: bytes, on: int, heir: bytes) -> bool:
    """Write its edges anew. True: it had this one already."""
    txn = entry.txn
    raw = txn.get(Table.KEYS, keys.parents(child.id))
    assert raw is not None, f"task {child.id.hex()} has no dependency record"
    former = read_edges(txn, child.id)
    edges = set(former) - {(parent, on)}
    is_double = (heir, on) in edges
    _put_edges(entry, child.id, raw, former, tuple(sorted(edges | {(heir, on)})))
    taken = inputs.read_inputs(txn, child.id)
    if parent in [id for id, _to in taken]:
        release_inputs(entry, child)
        _register_inputs(entry, child, tuple([(heir if id == parent else id, to) for id, to in taken]))
    return is_double


def _follow_replacement(entry: ApplyContext, child: Task, parent: bytes, on: int, heir: bytes) -> None:
    """Another task took the place of its parent (``statemachine/tasks/debounce.py``): it depends on that one now."""
    txn = entry.txn
    is_double = False
    followed = inputs.read_delegate(txn, child.id)
    if followed is None:
        is_double = _redirect_edge(entry, child, parent, on, heir)
    elif (
        deadlocks.DeadlockDetector(txn, child.id).find_deadlock(heir) is not None
    ):  # by its order key: the replaced one has to do
        resume(entry, child)
        return
    else:
        release_input(entry, parent, child.id)
        inputs.save_delegate(txn, child.id, heir, followed[1])
    task = must_load(entry, heir)
    if task.state in FINAL_STATES or is_double:
        _resolve_edge(entry, child, SkipCause(heir, ON_DONE if is_double else on, task.state), task.reason)
        return
    place = keys.POSITION.pack(child.ready_index, child.ready_ordinal)
    txn.put(Table.KEYS, keys.child(heir, ENDED, place, child.id, on), b"")
    mark_parent(entry, heir)


def _resolve_edge(entry: ApplyContext, child: Task, cause: SkipCause, reason: int) -> None:
    """One of its edges."""
    why = skip_reason(cause.on, cause.state, reason)
    if why is not None:
        _skip(entry, child, cause, why)
    elif child.state_value > 1:
        child.state_value -= 1
        save(entry, child)
    else:
        _release(entry, child, None)


def _release(entry: ApplyContext, task: Task, delay_ms: int | None) -> None:
    if inputs.read_delegate(entry.txn, task.id) is not None:
        resume(entry, task)
        return
    raw = entry.txn.get(Table.KEYS, keys.parents(task.id))
    assert raw is not None, f"task {task.id.hex()} has no dependency record"
    own_delay_ms, not_before_ms, expires_in_ms, _ = TIMES.unpack_from(raw)
    due = not_before_ms or entry.time_ms + own_delay_ms if delay_ms is None else entry.time_ms + delay_ms
    entry.txn.put(Table.KEYS, keys.skip_cause(task.id), b"")
    enqueue(entry, task, expires_in_ms or None, None, Event.DEPENDENCY, due)


def resume(entry: ApplyContext, task: Task) -> None:
    """It has run before, and waited for what its handler has left it to. Its result does not stand in line again behind
    all that came since: it is where it would be if it had become pending with its last grant, behind the places of that
    entry."""
    index, ordinal = divmod(task.fence, limits.FENCE_ORDINALS)
    to_pending(entry, task, Event.DEPENDENCY, position=(index, _RESUMED_ORDINAL_BASE + ordinal))


def _skip(entry: ApplyContext, task: Task, cause: SkipCause, why: Reason) -> None:
    _record_skip_cause(entry, task, cause)
    to_final(entry, task, Event.UNMEETABLE, State.SKIPPED, why)


def _record_skip_cause(entry: ApplyContext, task: Task, cause: SkipCause) -> None:
    """It comes back with this parent. The caller saves the task."""
    task.ready_index, task.ready_ordinal = entry.next_position()
    entry.txn.put(Table.KEYS, keys.skip_cause(task.id), cbor.dumps([cause.parent, cause.on, int(cause.state)]))
    entry.txn.put(Table.KEYS, _skipped_key(task, cause.parent, cause.on), b"")
    mark_parent(entry, cause.parent)


def set_skip_cause(entry: ApplyContext, task: Task, parent: bytes) -> None:
    """A skipped task comes back with this parent, whatever it was skipped for."""
    cause = read_skip_cause(entry.txn, task.id)
    if cause is not None and cause.parent != parent:
        _delete_skip_cause(entry.txn, task)
        _record_skip_cause(entry, task, SkipCause(parent, ON_SUCCESS, State.DEAD))
        save(entry, task)


def _delete_skip_cause(txn: Txn, task: Task) -> None:
    cause = read_skip_cause(txn, task.id)
    if cause is not None:
        txn.delete(Table.KEYS, _skipped_key(task, cause.parent, cause.on))
    txn.delete(Table.KEYS, keys.skip_cause(task.id))


def _skipped_key(task: Task, parent: bytes, on: int) -> bytes:
    return keys.child(parent, RETRIED, keys.POSITION.pack(task.ready_index, task.ready_ordinal), task.id, on)


def _restore_skipped(entry: ApplyContext, task: Task) -> None:
    """The parent because of which it was skipped was retried. If it would be skipped
    again, it stays so, because of that one."""
    found = evaluate(entry.txn, with_replacements(entry.txn, read_edges(entry.txn, task.id)))
    if isinstance(found, tuple):
        (parent, on, state), why = found
        if state is not None:
            task.reason = why
            _record_skip_cause(entry, task, SkipCause(parent, on, state))
            save(entry, task)
        if entry.state_format >= WORKFLOW_RULES_FORMAT and task.flags & t.HAS_CHILDREN:
            notify_children(entry, task, ENDED)  # one that was left to it may wait again
        return
    emit(entry, EventKind.RETRIED, task)
    task.attempt = task.crashes = task.snoozes = 0
    task.reason = Reason.NONE
    retry(entry, task, None)
    if task.flags & t.HAS_CHILDREN:
        notify_children(entry, task, RETRIED)
