"""What tasks that depend on others have in the store, and what that means as things stand now. Nothing is changed here:
see ``dependencies.py``.

| key in KEYS                       | value                                                                            |
|-----------------------------------|----------------------------------------------------------------------------------|
| parents of a child                | its times, then its edges                                                        |
| cause of a child                  | skipped: CBOR [parent, on, state of the parent]; empty: released, its edges are met for good |
| child of a parent, kind ENDED     | empty: an edge that is undecided                                                 |
| child of a parent, kind RETRIED   | empty: a child that was skipped because of it, and comes back with it            |
| news                              | CBOR [ENDED or RETRIED, parent, its state, its reason, place up to which children are meant], and who replaced it |

The rows at a parent have the place that the child's header has. A child that has left by another way (it was cancelled,
or skipped because of another parent) leaves its rows: they mean nothing any more, since its place is another, and go
with the parent's next news.
"""  # noqa: W505 - a table

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from tq.errors import InvalidState
from tq.model import cbor
from tq.model.enums import FINAL_STATES, NO_FAILURE, Reason, State
from tq.model.task_spec import ON_DONE, ON_FAILURE, ON_NAMES, ON_SUCCESS
from tq.statemachine import stored_text
from tq.statemachine.durable import suspension_record, undo
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Task
from tq.statemachine.tasks.transitions import ENDED, RETRIED
from tq.statemachine.workflows import group, inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

Edges = tuple[tuple[bytes, int], ...]
"""(parent, on) each."""

TIMES: Final = struct.Struct(">QQQQ")
"""delay_ms, not_before_ms, expires_in_ms, deadline_ms; 0: none"""
EDGE: Final = struct.Struct(">16sB")
NOTIFICATIONS_END: Final = keys.prefix_end(keys.PROPAGATION_PREFIX) or b""
_FAILED_STATES: Final = (State.DEAD, State.CANCELLED, State.EXPIRED)
_CAUSES_MAX: Final = 1_000


class SkipCause(NamedTuple):
    """The edge that decided that a task is skipped, and what its parent had become."""

    parent: bytes
    on: int
    state: State


def read_edges(txn: ReadTxn, id: bytes) -> Edges:
    raw = txn.get(Table.KEYS, keys.parents(id))
    return () if raw is None else tuple(EDGE.iter_unpack(raw[TIMES.size :]))


def read_skip_cause(txn: ReadTxn, id: bytes) -> SkipCause | None:
    """Of a skipped task."""
    raw = txn.get(Table.KEYS, keys.skip_cause(id))
    if not raw:
        return None
    parent, on, state = cbor.loads(raw)
    return SkipCause(parent, on, State(state))


class RootCauseFinder:
    """Who did not end as it must, of any number of tasks: each way up is gone once, and each group looked at once."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._cache: dict[bytes, bytes] = {}
        self._failed_members: dict[bytes, bytes | None] = {}  # to blame, by group

    def find(self, id: bytes) -> bytes:
        """Of a skipped task: the one that did not end as it must, all the way up. Of any other: itself."""
        way: list[bytes] = []
        while id not in self._cache and len(way) < _CAUSES_MAX:
            way.append(id)
            cause = self._direct_cause(id)
            if cause is None or cause in way:
                break
            id = cause
        culprit = self._cache.get(id, id)
        self._cache |= dict.fromkeys(way, culprit)
        return culprit

    def _direct_cause(self, id: bytes) -> bytes | None:
        raw = self._txn.get(Table.TASKS, id)
        if raw is None or t.state_of(raw) is not State.SKIPPED or t.reason_of(raw) != Reason.UNMET:
            return None
        cause = read_skip_cause(self._txn, id)
        if cause is None:
            return None
        if self._txn.get(Table.TASKS, cause.parent) is not None:
            return cause.parent
        if cause.parent not in self._failed_members:
            self._failed_members[cause.parent] = self._find_failed_member(cause.parent)
        return self._failed_members[cause.parent]

    def _find_failed_member(self, group_id: bytes) -> bytes | None:
        """Among the first of a group, one that has failed; or else one that was skipped because of others."""
        skipped = None
        for row in group.read_members(self._txn, group_id, b"", _CAUSES_MAX):
            raw = self._txn.get(Table.TASKS, row.id)
            if raw is None:
                inner = group.read(self._txn, row.id)
                found = (
                    self._find_failed_member(row.id)
                    if inner is not None and inner.state is not State.COMPLETED
                    else None
                )
                if found is not None:
                    return found
            elif t.reason_of(raw) in NO_FAILURE:
                continue
            elif t.state_of(raw) in _FAILED_STATES:
                return row.id
            elif t.state_of(raw) is State.SKIPPED:
                skipped = skipped or row.id
        return skipped


def unresolved_edges(txn: ReadTxn, task: Task) -> list[tuple[bytes, int]]:
    """The edges that a waiting task waits for."""
    place = keys.POSITION.pack(task.ready_index, task.ready_ordinal)
    edges: Iterable[tuple[bytes, int]]
    if suspension_record.is_suspended(task):
        last = suspension_record.read(txn, task.id)
        edges = [] if last is None else [(id, ON_DONE) for id in last.ids]
    else:
        followed = inputs.read_delegate(txn, task.id)
        edges = read_edges(txn, task.id) if followed is None else ((followed[0], ON_DONE),)
    return [
        (parent, on)
        for parent, on in edges
        if txn.get(Table.KEYS, keys.child(parent, ENDED, place, task.id, on)) is not None
    ]


def iter_children(txn: ReadTxn, parent: bytes, most: int) -> Iterator[Task]:
    """That wait for its end, or were skipped because of it. Looks at ``most`` of each."""
    for kind, state in ((ENDED, State.WAITING), (RETRIED, State.SKIPPED)):
        for child, _on in _scan_children(txn, parent, kind, state, most):
            yield child


def is_awaited(txn: ReadTxn, parent: bytes) -> bool:
    """Another task waits for its end, and not just in case that it fails."""
    return any(on != ON_FAILURE for _, on in _scan_children(txn, parent, ENDED, State.WAITING, _CAUSES_MAX))


def _scan_children(txn: ReadTxn, parent: bytes, kind: int, state: State, most: int) -> Iterator[tuple[Task, int]]:
    """Each with what it waits for, or was skipped for."""
    line = keys.children(parent, kind)
    for row, _ in txn.scan(Table.KEYS, line, keys.prefix_end(line), most):
        *_, place, id, on = keys.CHILD.unpack(row)
        raw = txn.get(Table.TASKS, id)
        child = None if raw is None else t.unpack(id, raw)
        if child is not None and (child.state, keys.POSITION.pack(child.ready_index, child.ready_ordinal)) == (
            state,
            place,
        ):
            yield child, on


def has_workflows(txn: ReadTxn) -> bool:
    """There is a task that depends on others, or a group."""
    first = txn.first(Table.KEYS, keys.parents(b""), keys.prefix_end(keys.parents(b"")) or b"")
    return (
        first is not None or txn.first(Table.KEYS, keys.group(b""), keys.prefix_end(keys.group(b"")) or b"") is not None
    )


def has_workflow_work(txn: ReadTxn) -> bool:
    """Not everybody has been told yet."""
    return txn.first(Table.KEYS, keys.PROPAGATION_PREFIX, NOTIFICATIONS_END) is not None or group.has_work(txn)


def count_edges_ahead(txn: ReadTxn, task: Task, most: int) -> int | None:
    """How many edges are decided before those of a waiting task, whose parents have all ended; None: one has not."""
    place = keys.POSITION.pack(task.ready_index, task.ready_ordinal)
    left = {keys.child(parent, ENDED, place, task.id, on) for parent, on in unresolved_edges(txn, task)}
    before = 0
    for key, raw in txn.scan(Table.KEYS, keys.PROPAGATION_PREFIX, NOTIFICATIONS_END, most):
        for row, _ in txn.scan(Table.KEYS, *notification_range(key, cbor.loads(raw)), most - before):
            left.discard(row)
            if not left:
                return before
            before += 1
        if before >= most:
            return most
    return None


def validate_retry(txn: ReadTxn, task: Task) -> InvalidState | None:
    """Why an ended task cannot be retried: it is undone, or was never released and would be skipped again."""
    if is_undone := undo.validate_retry(txn, task):
        return is_undone
    found = None if not is_unreleased(txn, task) else evaluate(txn, with_replacements(txn, read_edges(txn, task.id)))
    if not isinstance(found, tuple):
        return None
    (parent, on, state), _reason = found
    if state is None:
        message = stored_text.PARENT_UNKNOWN.format(on=ON_NAMES[on], id=parent.hex())
    else:
        message = stored_text.PARENT_UNMET.format(on=ON_NAMES[on], id=parent.hex(), state=state.name.lower())
    return InvalidState(message, detail={"parent": parent.hex()})


def notification_range(key: bytes, news: list[Any]) -> tuple[bytes, bytes]:
    """The range of the rows that news is for: children that came later, perhaps
    after a retry, wait for the next end."""
    what, parent, _state, _reason, until, *_heirs = news
    line = keys.children(parent, what)
    return line, line + (until or key[len(keys.PROPAGATION_PREFIX) :])


def is_unreleased(txn: ReadTxn, task: Task) -> bool:
    """It has edges that were never all met."""
    return bool(task.flags & t.HAS_PARENTS) and txn.get(Table.KEYS, keys.skip_cause(task.id)) != b""


def skip_reason(on: int, state: State, reason: int) -> Reason | None:
    """None: the edge is met. What an unneeded task was for is not needed either."""
    if on == ON_DONE:
        return None
    if reason == Reason.UNNEEDED:
        return Reason.UNNEEDED
    if (state is State.COMPLETED) == (on == ON_SUCCESS):
        return None
    return Reason.UNMET if on == ON_SUCCESS else Reason.UNNEEDED


def read_state(txn: ReadTxn, parent: bytes) -> tuple[State | None, int]:
    """State and reason of a task or group as things stand now; None: it is not known any more."""
    raw = txn.get(Table.TASKS, parent)
    if raw is not None:
        return t.state_of(raw), t.reason_of(raw)
    raw = txn.get(Table.TOMBSTONES, parent)
    if raw is not None:
        _, state, _, _, _, reason = cbor.loads(raw)
        return State(state), reason
    found = group.read(txn, parent)
    return (None, 0) if found is None else (found.state, found.reason)


def evaluate(txn: ReadTxn, edges: Edges) -> list[tuple[bytes, int]] | tuple[tuple[bytes, int, State | None], Reason]:
    """As things stand now: the edges that are undecided, or the first one that cannot be met, and why."""
    left = []
    headers = txn.get_many(Table.TASKS, [parent for parent, _on in edges])
    for parent, on in edges:
        raw = headers.get(parent)
        state, reason = read_state(txn, parent) if raw is None else (t.state_of(raw), t.reason_of(raw))
        if state is None:
            return (parent, on, None), Reason.UNMET
        if state not in FINAL_STATES:
            left.append((parent, on))
            continue
        why = skip_reason(on, state, reason)
        if why is not None:
            return (parent, on, state), why
    return left


def unmet_parents(txn: ReadTxn, task: Task) -> list[bytes] | None:
    """Because of which an ended task would be skipped if it was retried; those that a waiting one waits for. None: it
    always would be, as one is gone, or completed."""
    if task.state is State.WAITING:
        return [parent for parent, _on in unresolved_edges(txn, task)]
    found = []
    for parent, on in (
        with_replacements(txn, read_edges(txn, task.id))
        if task.state in FINAL_STATES and is_unreleased(txn, task)
        else ()
    ):
        state, reason = read_state(txn, parent)
        if state is None or (state is State.COMPLETED and on == ON_FAILURE):
            return None
        if state in FINAL_STATES and skip_reason(on, state, reason) is not None:
            found.append(parent)
    return found


def with_replacements(txn: ReadTxn, edges: Edges) -> Edges:
    """To those that took the place of others."""
    heirs = debounce.find_replacements(txn, [parent for parent, _on in edges])
    return tuple(sorted({(heirs.get(parent, parent), on) for parent, on in edges})) if heirs else edges
