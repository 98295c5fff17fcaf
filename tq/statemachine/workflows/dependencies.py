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
from tq.model.enums import ENDS, EventKind, Reason, State
from tq.model.task_spec import ON_DONE, ON_SUCCESS, Inputs, Spec
from tq.statemachine.apply_context import Entry
from tq.statemachine.commands import WORKFLOW_RULES, DependentsStep
from tq.statemachine.durable.suspension_record import is_asleep
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.id_resolution import resolved
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import (
    ENDED,
    RETRIED,
    begin,
    emit,
    free_inputs,
    hold,
    load,
    must_load,
    need_no_more,
    notify_children,
    save,
    start_clocks,
    to_end,
    to_pending,
    to_waiting,
)
from tq.statemachine.workflows import deadlocks, group, inputs
from tq.statemachine.workflows.dependency_edges import (
    EDGE,
    NEWS_END,
    TIMES,
    Cause,
    Edges,
    cause_of,
    edges_of,
    is_unreleased,
    outlook,
    renewed,
    rows_of_news,
    unmet,
)
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn

NO_TIMES: Final = TIMES.pack(0, 0, 0, 0)
_BEHIND_PLACES: Final = 1 << 31  # of any entry


# ---- from the submission on ---------------------------------------------------------------------------


def begin_waiting(entry: Entry, task: Task, spec: Spec) -> None:
    """A new task with edges; all that they name are there."""
    task.flags |= t.HAS_PARENTS
    # A task of this very batch may have replaced a parent since the batch was validated.
    spec = resolved(spec, debounce.heirs(entry.txn, [parent for parent, _on in spec.depends_on]))
    times = TIMES.pack(spec.delay_ms, spec.not_before_ms or 0, spec.expires_in_ms or 0, spec.deadline_ms or 0)
    _put_edges(entry, task.id, times, (), spec.depends_on)
    if spec.inputs:
        _take_inputs(entry, task, spec.inputs)
    _wait(entry, task, Event.SUBMIT, None)


def retry(entry: Entry, task: Task, delay_ms: int | None) -> bool:
    """An ended task that was never released has its edges judged anew. False: it has none, or was released.

    ``delay_ms``: if it need not wait; None: its own.
    """
    if not is_unreleased(entry.txn, task):
        return False
    _forget_cause(entry.txn, task)
    _wait(entry, task, Event.RETRY, delay_ms)
    return True


def inherit(entry: Entry, heir: bytes, task: Task) -> None:
    """A new task took the place of this one. It stays until all that depend on this one know of it."""
    if task.flags & t.HAS_CHILDREN:
        mark(entry, heir)
        entry.txn.put(Table.KEYS, keys.taker(heir, task.id), b"")


def forget(entry: Entry, task: Task) -> Edges:
    """An ended task leaves. Returns its edges."""
    if not task.flags & t.HAS_PARENTS:
        return ()
    edges = edges_of(entry.txn, task.id)
    _forget_cause(entry.txn, task)
    entry.txn.delete(Table.KEYS, keys.parents(task.id))
    for parent, _on in edges:
        entry.txn.delete(Table.KEYS, keys.behind(parent, task.id))
    return edges


def step(entry: Entry, _command: DependentsStep) -> None:
    entry.has_news = True


def deliver_news(entry: Entry, room: int) -> int:
    """The first news to up to ``room`` edges. Returns what it took of that; 0: there is none."""
    txn = entry.txn
    first = txn.first(Table.KEYS, keys.NEWS, NEWS_END)
    if first is None:
        return 0
    key, raw = first
    what, parent, state, reason, until, *heirs = news = cbor.loads(raw)
    if what == RETRIED and until is None:  # whoever was skipped because of it by now
        until = news[4] = keys.PLACE.pack(*entry.next_place())
        txn.put(Table.KEYS, key, cbor.dumps(news))
    rows = txn.scan(Table.KEYS, *rows_of_news(key, news), room)
    for row, _ in rows:
        txn.delete(Table.KEYS, row)
        _, _, _, place, id, on = keys.CHILD.unpack(row)
        child = load(entry, id)
        if child is None or keys.PLACE.pack(child.ready_index, child.ready_ordinal) != place:
            continue
        if what == ENDED and child.state is State.WAITING and is_asleep(child):
            go_on(entry, child)
        elif what == ENDED and child.state is State.WAITING and reason == Reason.REPLACED:
            _follow(entry, child, parent, on, debounce.heir(txn, *heirs))
        elif what == ENDED and child.state is State.WAITING:
            _decide(entry, child, Cause(parent, on, State(state)), reason)
        elif what == RETRIED and child.state is State.SKIPPED:
            _come_back(entry, child)
    if len(rows) < room:
        txn.delete(Table.KEYS, key)
        for heir in heirs:
            need_no_more(entry, heir, parent)
    return max(1, len(rows))


# ---- inside -------------------------------------------------------------------------------------------


def _wait(entry: Entry, task: Task, event: Event, delay_ms: int | None) -> None:
    txn = entry.txn
    raw = txn.get(Table.KEYS, keys.parents(task.id))
    assert raw is not None, f"task {task.id.hex()} has no dependency record"
    start_clocks(entry, task, None, TIMES.unpack_from(raw)[3] or None)
    to_waiting(entry, task, event)
    task.ready_index, task.ready_ordinal = entry.next_place()
    former = edges_of(txn, task.id)
    edges = renewed(txn, former)
    if event is not Event.SUBMIT or edges != former:  # a submission has just written its edges
        _put_edges(entry, task.id, raw, former, edges)
    found = outlook(txn, edges)
    if isinstance(found, tuple):
        (parent, on, state), why = found
        assert state is not None, f"task {task.id.hex()} depends on {parent.hex()}, which does not exist"
        _skip(entry, task, Cause(parent, on, state), why)
    elif not found:
        _release(entry, task, delay_ms)
    else:
        place = keys.PLACE.pack(task.ready_index, task.ready_ordinal)
        txn.put_many(Table.KEYS, [(keys.child(parent, ENDED, place, task.id, on), b"") for parent, on in found])
        if entry.state_format < WORKFLOW_RULES:  # otherwise _put_edges has marked every parent
            mark_all(entry, [parent for parent, _on in found])
        task.grace = len(found)
        save(entry, task)
        emit(entry, EventKind.WAITING, task, len(found))


def _take_inputs(entry: Entry, task: Task, taken: Inputs) -> None:
    ids = list(dict.fromkeys([id for id, _to in taken]))
    for id, raw in mark_all(entry, ids).items():
        if t.state_of(raw) in ENDS:
            parent = must_load(entry, id)
            if not inputs.is_taken(entry.txn, parent):
                hold(entry, parent)
    inputs.put(entry.txn, task.id, taken)


def mark(entry: Entry, parent: bytes) -> None:
    """Flag a task or group as a parent, so that its children are notified when it finishes."""
    mark_all(entry, [parent])


def mark_all(entry: Entry, parents: Sequence[bytes]) -> dict[bytes, bytes]:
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
        elif not (flags := raw[t.FLAGS_AT]) & t.CHILDREN_BIT:
            raw = raw[: t.FLAGS_AT] + bytes((flags | t.CHILDREN_BIT,)) + raw[t.FLAGS_AT + 1 :]
            if flags & t.IN_GROUP_BIT:
                save(entry, t.unpack(parent, raw))  # also updates the group's counts
            else:
                flagged.append((parent, raw))
    entry.txn.put_many(Table.TASKS, flagged)
    return headers


def _put_edges(entry: Entry, child: bytes, times: bytes, former: Edges, edges: Edges) -> None:
    """times: what begins with them. former: the edges that it had."""
    txn = entry.txn
    txn.put(Table.KEYS, keys.parents(child), times[: TIMES.size] + b"".join([EDGE.pack(*edge) for edge in edges]))
    if entry.state_format >= WORKFLOW_RULES:  # see askers.py
        txn.delete_many(Table.KEYS, [keys.behind(parent, child) for parent, _on in former])
        txn.put_many(Table.KEYS, [(keys.behind(parent, child), b"") for parent, _on in edges])
        mark_all(entry, [parent for parent, _on in edges])


def _renew(entry: Entry, child: Task, parent: bytes, on: int, heir: bytes) -> bool:
    """Write its edges anew. True: it had this one already."""
    txn = entry.txn
    raw = txn.get(Table.KEYS, keys.parents(child.id))
    assert raw is not None, f"task {child.id.hex()} has no dependency record"
    former = edges_of(txn, child.id)
    edges = set(former) - {(parent, on)}
    is_double = (heir, on) in edges
    _put_edges(entry, child.id, raw, former, tuple(sorted(edges | {(heir, on)})))
    taken = inputs.taken_by(txn, child.id)
    if parent in [id for id, _to in taken]:
        free_inputs(entry, child)
        _take_inputs(entry, child, tuple([(heir if id == parent else id, to) for id, to in taken]))
    return is_double


def _follow(entry: Entry, child: Task, parent: bytes, on: int, heir: bytes) -> None:
    """Another task took the place of its parent (``statemachine/tasks/debounce.py``): it depends on that one now."""
    txn = entry.txn
    is_double = False
    followed = inputs.followed_by(txn, child.id)
    if followed is None:
        is_double = _renew(entry, child, parent, on, heir)
    elif deadlocks.Waiting(txn, child.id).circle(heir) is not None:  # by its order key: the replaced one has to do
        go_on(entry, child)
        return
    else:
        need_no_more(entry, parent, child.id)
        inputs.put_followed(txn, child.id, heir, followed[1])
    task = must_load(entry, heir)
    if task.state in ENDS or is_double:
        _decide(entry, child, Cause(heir, ON_DONE if is_double else on, task.state), task.reason)
        return
    place = keys.PLACE.pack(child.ready_index, child.ready_ordinal)
    txn.put(Table.KEYS, keys.child(heir, ENDED, place, child.id, on), b"")
    mark(entry, heir)


def _decide(entry: Entry, child: Task, cause: Cause, reason: int) -> None:
    """One of its edges."""
    why = unmet(cause.on, cause.state, reason)
    if why is not None:
        _skip(entry, child, cause, why)
    elif child.grace > 1:
        child.grace -= 1
        save(entry, child)
    else:
        _release(entry, child, None)


def _release(entry: Entry, task: Task, delay_ms: int | None) -> None:
    if inputs.followed_by(entry.txn, task.id) is not None:
        go_on(entry, task)
        return
    raw = entry.txn.get(Table.KEYS, keys.parents(task.id))
    assert raw is not None, f"task {task.id.hex()} has no dependency record"
    own_delay_ms, not_before_ms, expires_in_ms, _ = TIMES.unpack_from(raw)
    due = not_before_ms or entry.time_ms + own_delay_ms if delay_ms is None else entry.time_ms + delay_ms
    entry.txn.put(Table.KEYS, keys.skip_cause(task.id), b"")
    begin(entry, task, expires_in_ms or None, None, Event.DEPENDENCY, due)


def go_on(entry: Entry, task: Task) -> None:
    """It has run before, and waited for what its handler has left it to. Its result does not stand in line again behind
    all that came since: it is where it would be if it had become pending with its last grant, behind the places of that
    entry."""
    index, ordinal = divmod(task.fence, limits.FENCE_ORDINALS)
    to_pending(entry, task, Event.DEPENDENCY, place=(index, _BEHIND_PLACES + ordinal))


def _skip(entry: Entry, task: Task, cause: Cause, why: Reason) -> None:
    _stand_skipped(entry, task, cause)
    to_end(entry, task, Event.UNMEETABLE, State.SKIPPED, why)


def _stand_skipped(entry: Entry, task: Task, cause: Cause) -> None:
    """It comes back with this parent. The caller saves the task."""
    task.ready_index, task.ready_ordinal = entry.next_place()
    entry.txn.put(Table.KEYS, keys.skip_cause(task.id), cbor.dumps([cause.parent, cause.on, int(cause.state)]))
    entry.txn.put(Table.KEYS, _skipped_row(task, cause.parent, cause.on), b"")
    mark(entry, cause.parent)


def come_with(entry: Entry, task: Task, parent: bytes) -> None:
    """A skipped task comes back with this parent, whatever it was skipped for."""
    cause = cause_of(entry.txn, task.id)
    if cause is not None and cause.parent != parent:
        _forget_cause(entry.txn, task)
        _stand_skipped(entry, task, Cause(parent, ON_SUCCESS, State.DEAD))
        save(entry, task)


def _forget_cause(txn: Txn, task: Task) -> None:
    cause = cause_of(txn, task.id)
    if cause is not None:
        txn.delete(Table.KEYS, _skipped_row(task, cause.parent, cause.on))
    txn.delete(Table.KEYS, keys.skip_cause(task.id))


def _skipped_row(task: Task, parent: bytes, on: int) -> bytes:
    return keys.child(parent, RETRIED, keys.PLACE.pack(task.ready_index, task.ready_ordinal), task.id, on)


def _come_back(entry: Entry, task: Task) -> None:
    """The parent because of which it was skipped was retried. If it would be skipped
    again, it stays so, because of that one."""
    found = outlook(entry.txn, renewed(entry.txn, edges_of(entry.txn, task.id)))
    if isinstance(found, tuple):
        (parent, on, state), why = found
        if state is not None:
            task.reason = why
            _stand_skipped(entry, task, Cause(parent, on, state))
            save(entry, task)
        if entry.state_format >= WORKFLOW_RULES and task.flags & t.HAS_CHILDREN:
            notify_children(entry, task, ENDED)  # one that was left to it may wait again
        return
    emit(entry, EventKind.RETRIED, task)
    task.attempt = task.crashes = task.snoozes = 0
    task.reason = Reason.NONE
    retry(entry, task, None)
    if task.flags & t.HAS_CHILDREN:
        notify_children(entry, task, RETRIED)
