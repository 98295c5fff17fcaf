"""What becomes of groups: when one ends, goes on, or leaves, and what is done to all of its members.

A group whose last live member has ended, and that is closed, ends in the same entry, with a single look at its counts.
What depends on it is told as of a task (``dependencies.py``); a group round it counts it as a member. A retried member
makes it go on.

To cancel, retry or purge a group is *work*: written down at once, and done to its members in slices, at first in the
same entry. Each slice goes to the end of the line, and behind all news, so that nobody waits for a large group.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from heapq import heappop
from typing import Final

from tq import limits
from tq.model import cbor
from tq.model.enums import ENDS, NO_FAILURE, EventKind, Reason, State
from tq.statemachine.apply_context import Entry
from tq.statemachine.commands import WORKFLOW_RULES, Timer
from tq.statemachine.durable import undo, undo_submit
from tq.statemachine.tasks import cancel, retention, retry_purge
from tq.statemachine.tasks.transitions import ENDED, RETRIED, keep_ms, load, look_ms, notify_children
from tq.statemachine.workflows import dependencies, dependency_edges, group, inputs, retention_refs
from tq.statemachine.workflows.group import Group
from tq.store import keys
from tq.store.tables import Table

UNDO_COST: Final = 10
"""Of one that is submitted, in edges."""
ROOM_GROUPS_MAX: Final = 10
"""That leave when another one ends."""


def finish(entry: Entry) -> None:
    """At the end of an entry that has news, or has touched groups."""
    room = limits.DEPENDENTS_SLICE
    done = 1
    while room > 0 and done:
        _settle(entry)
        done = dependencies.deliver_news(entry, room) or _work(entry, room)
        room -= done
    _settle(entry)
    for found in entry.groups.values():
        group.write(entry, found)


def on_timer(entry: Entry, id: bytes) -> None:
    """Its timer."""
    found = group.must_load(entry, id)
    group.sleep(entry, found)
    if found.state in ENDS and entry.state_format >= WORKFLOW_RULES:
        if retention_refs.home(entry, found) is None and retention_refs.who(entry, found) is None:
            group.purge(entry, found)
        else:
            group.wake(entry, found, look_ms(entry, found))
    elif found.state in ENDS and inputs.taker_of(entry.txn, id) is not None:
        group.wake(entry, found, max(entry.settings.finished_keep_ms, limits.NEEDED_KEEP_MS_MIN))
    elif found.state in ENDS:
        found.is_leaving = True
    elif found.live:
        group.wake(entry, found, found.open_ms)
    else:
        found.open_ms, found.is_abandoned = 0, True
    group.touch(entry, found)


# ---- from one state to another --------------------------------------------------------------------------


def _settle(entry: Entry) -> None:
    while entry.unsettled:
        found = entry.groups[heappop(entry.unsettled)]
        found.is_touched = False
        state = _state_of(found)
        if state is not found.state:
            if found.state in ENDS:
                _resume(entry, found)
            if state in ENDS:
                _end(entry, found, state)
        if found.is_leaving and found.state in ENDS and not found.rows and not found.others:
            _bury(entry, found)


def _state_of(found: Group) -> State:
    if found.live or found.open_ms:
        return State.RUNNING
    if found.is_cancelled:
        return State.CANCELLED
    return State.DEAD if found.is_abandoned or found.failures else State.COMPLETED


def _end(entry: Entry, found: Group, state: State) -> None:
    found.state, found.ended = state, entry.time_ms
    found.reason = 0
    if state is State.DEAD:
        found.reason = int(Reason.ABANDONED if found.is_abandoned else Reason.MEMBERS)
    settings = entry.settings
    if entry.state_format >= WORKFLOW_RULES:
        _make_room(entry)
        group.wake(entry, found, keep_ms(entry, found, state))
    else:
        group.wake(entry, found, settings.dead_keep_ms if state is State.DEAD else settings.finished_keep_ms)
    _changed(entry, found)
    group.emit(entry, EventKind.GROUP_ENDED, found, state.name.lower())
    if found.has_children:
        notify_children(entry, found, ENDED)


def _make_room(entry: Entry) -> None:
    """Another group ends. If more finished tasks are there than are to be kept, groups leave whose time comes first:
    retention passes over their members (``retention_refs.py``)."""
    txn = entry.txn
    too_many = txn.count(Table.ENDED) - entry.counts.by_state[State.DEAD] - entry.settings.finished_keep_tasks
    if too_many <= 0:
        return
    entry.askers = {}
    for key, _ in txn.scan(Table.TIMERS, bytes((Timer.GROUP_KEPT,)), bytes((Timer.GROUP_KEPT + 1,)), ROOM_GROUPS_MAX):
        old = group.load(entry, key[-limits.ID_BYTES :])
        is_outermost = old is not None and old.state in retention.FINISHED and retention_refs.home(entry, old) is None
        if (
            old is None
            or too_many <= 0
            or not is_outermost
            or retention_refs.who(entry, old, is_crowded=True) is not None
        ):
            continue
        too_many -= old.rows
        group.sleep(entry, old)
        group.purge(entry, old)


def _resume(entry: Entry, found: Group) -> None:
    group.sleep(entry, found)
    found.state, found.reason, found.ended = State.RUNNING, 0, 0
    found.is_cancelled = found.is_abandoned = found.is_leaving = False
    if found.is_alone and found.member is not None:
        group.stay_alone(entry, found.member)
    _changed(entry, found)
    group.emit(entry, EventKind.GROUP_RESUMED, found)
    if found.has_children and not found.is_alone:
        notify_children(entry, found, RETRIED)


def _changed(entry: Entry, found: Group) -> None:
    """It is written at once, for who looks at its state in this entry; and counted by the group round it."""
    if found.member is not None:
        group.count(entry, found, found.member)
    group.write(entry, found)


def _bury(entry: Entry, found: Group) -> None:
    """It becomes a tombstone."""
    txn = entry.txn
    group.sleep(entry, found)
    if found.member is not None:
        group.leave(entry, found.member)
    del entry.groups[found.id]
    entry.counts.add(keys.COUNT_GROUPS, -1)
    txn.delete(Table.KEYS, keys.group(found.id))
    retention.put_tombstone(entry, found, group.content_hash(found.name))
    group.emit(entry, EventKind.GROUP_PURGED, found)


# ---- what is done to all members --------------------------------------------------------------------------


def _work(entry: Entry, room: int) -> int:
    """A slice of the first work in line. Returns what it took of the room; 0: there is none."""
    txn = entry.txn
    first = txn.first(Table.KEYS, keys.GROUP_WORK, group.WORK_END)
    if first is None:
        return 0
    key, raw = first
    verb, id, behind, until, argument = cbor.loads(raw)
    most = -(-room // limits.GROUP_WORK_COST)
    if verb == group.UNDO:
        txn.delete(Table.KEYS, key)
        done = UNDO_COST * undo_submit.go_on(entry, id, -(-room // UNDO_COST))
        return room if entry.has_read_enough else done
    if verb == group.ABANDON:
        some = [id[at : at + limits.ID_BYTES] for at in range(0, len(id), limits.ID_BYTES)][:most]
        for one in some:
            cancel.abandoned(entry, one, until, argument)
        if rest := id[len(some) * limits.ID_BYTES :]:  # before an undo waits for one of these
            txn.put(Table.KEYS, key, cbor.dumps([verb, rest, behind, until, argument]))
        else:
            txn.delete(Table.KEYS, key)
        return limits.GROUP_WORK_COST * len(some)
    rows = [row for row in group.places(txn, id, behind, most) if row.place <= until]
    for row in rows:
        if entry.has_read_enough:
            break
        if not row.is_again and _is_there(entry, row.id):
            _DO[verb](entry, row.id, argument)
        elif verb == group.PURGE:
            _clear(entry, id, row.place)
        behind = row.place
    txn.delete(Table.KEYS, key)
    if len(rows) == most or entry.has_read_enough:
        group.put_work(entry, [verb, id, behind, until, argument])
    elif verb in (group.RETRY, group.RETRY_ALONE):
        found = group.must_load(entry, id)
        found.retries -= 1
        group.touch(entry, found)
    return room if entry.has_read_enough else max(1, limits.GROUP_WORK_COST * len(rows))


def _is_there(entry: Entry, id: bytes) -> bool:
    return entry.txn.get(Table.TASKS, id) is not None or group.load(entry, id) is not None


def _clear(entry: Entry, id: bytes, place: bytes) -> None:
    found = group.must_load(entry, id)
    if found.is_leaving:  # else it goes on
        group.clear(entry, found, place)


def _retry(entry: Entry, id: bytes, delay_ms: int, *, is_alone: bool = False) -> None:
    task = load(entry, id)
    if task is None:
        group.retry(entry, group.must_load(entry, id), delay_ms, is_alone=is_alone)
    elif (
        task.state in retry_purge.RETRYABLE
        and task.reason not in NO_FAILURE
        and dependency_edges.blocked(entry.txn, task) is None
    ):  # else it comes back with the task because of which it was skipped
        retry_purge.retry_task(entry, task, delay_ms, is_alone=is_alone)


def _purge(entry: Entry, id: bytes, _argument: int) -> None:
    task = load(entry, id)
    if task is None:
        group.purge(entry, group.must_load(entry, id))
    elif task.state in ENDS and inputs.taker_round(entry.txn, task) is None and not undo.is_owed(entry.txn, task):
        retention.bury(entry, task)


_DO: Final[dict[int, Callable[[Entry, bytes, int], object]]] = {
    group.CANCEL: cancel.cancel_one,
    group.RETRY: _retry,
    group.RETRY_ALONE: partial(_retry, is_alone=True),
    group.PURGE: _purge,
}
