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
from tq.model.enums import FINAL_STATES, NO_FAILURE, EventKind, Reason, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT, Timer
from tq.statemachine.durable import undo, undo_submit
from tq.statemachine.tasks import cancel, retention, retry_purge
from tq.statemachine.tasks.transitions import ENDED, RETRIED, load, notify_children, recheck_delay_ms, retention_ms
from tq.statemachine.workflows import dependencies, dependency_edges, group, inputs, retention_refs
from tq.statemachine.workflows.group import Group
from tq.store import keys
from tq.store.tables import Table

UNDO_COST: Final = 10
"""Of one that is submitted, in edges."""
EVICTED_GROUPS_MAX: Final = 10
"""That leave when another one ends."""


def finish_entry(entry: ApplyContext) -> None:
    """At the end of an entry that has news, or has touched groups."""
    room = limits.DEPENDENTS_SLICE
    done = 1
    while room > 0 and done:
        _settle_groups(entry)
        done = dependencies.deliver_notification(entry, room) or _run_work_slice(entry, room)
        room -= done
    _settle_groups(entry)
    for found in entry.groups.values():
        group.write(entry, found)


def on_timer(entry: ApplyContext, id: bytes) -> None:
    """Its timer."""
    found = group.must_load(entry, id)
    group.clear_timer(entry, found)
    if found.state in FINAL_STATES and entry.state_format >= WORKFLOW_RULES_FORMAT:
        if (
            retention_refs.find_outermost_group(entry, found) is None
            and retention_refs.find_referrer(entry, found) is None
        ):
            group.purge(entry, found)
        else:
            group.set_timer(entry, found, recheck_delay_ms(entry, found))
    elif found.state in FINAL_STATES and inputs.find_consumer(entry.txn, id) is not None:
        group.set_timer(entry, found, max(entry.settings.finished_keep_ms, limits.NEEDED_KEEP_MS_MIN))
    elif found.state in FINAL_STATES:
        found.is_purging = True
    elif found.unfinished_count:
        group.set_timer(entry, found, found.open_ms)
    else:
        found.open_ms, found.is_abandoned = 0, True
    group.mark_dirty(entry, found)


# ---- from one state to another --------------------------------------------------------------------------


def _settle_groups(entry: ApplyContext) -> None:
    while entry.dirty_groups:
        found = entry.groups[heappop(entry.dirty_groups)]
        found.is_dirty = False
        state = _derive_state(found)
        if state is not found.state:
            if found.state in FINAL_STATES:
                _resume(entry, found)
            if state in FINAL_STATES:
                _to_final(entry, found, state)
        if found.is_purging and found.state in FINAL_STATES and not found.member_rows and not found.placeholder_rows:
            _purge_group(entry, found)


def _derive_state(found: Group) -> State:
    if found.unfinished_count or found.open_ms:
        return State.RUNNING
    if found.is_cancelled:
        return State.CANCELLED
    return State.DEAD if found.is_abandoned or found.failure_count else State.COMPLETED


def _to_final(entry: ApplyContext, found: Group, state: State) -> None:
    found.state, found.ended_ms = state, entry.time_ms
    found.reason = 0
    if state is State.DEAD:
        found.reason = int(Reason.ABANDONED if found.is_abandoned else Reason.MEMBERS)
    settings = entry.settings
    if entry.state_format >= WORKFLOW_RULES_FORMAT:
        _evict_groups(entry)
        group.set_timer(entry, found, retention_ms(entry, found, state))
    else:
        group.set_timer(entry, found, settings.dead_keep_ms if state is State.DEAD else settings.finished_keep_ms)
    _publish_state(entry, found)
    group.emit(entry, EventKind.GROUP_ENDED, found, state.name.lower())
    if found.has_children:
        notify_children(entry, found, ENDED)


def _evict_groups(entry: ApplyContext) -> None:
    """Another group ends. If more finished tasks are there than are to be kept, groups leave whose time comes first:
    retention passes over their members (``retention_refs.py``)."""
    txn = entry.txn
    too_many = txn.count(Table.ENDED) - entry.counts.by_state[State.DEAD] - entry.settings.finished_keep_tasks
    if too_many <= 0:
        return
    entry.referrer_cache = {}
    for key, _ in txn.scan(
        Table.TIMERS, bytes((Timer.GROUP_KEPT,)), bytes((Timer.GROUP_KEPT + 1,)), EVICTED_GROUPS_MAX
    ):
        old = group.load(entry, key[-limits.ID_BYTES :])
        is_outermost = (
            old is not None
            and old.state in retention.FINISHED_STATES
            and retention_refs.find_outermost_group(entry, old) is None
        )
        if (
            old is None
            or too_many <= 0
            or not is_outermost
            or retention_refs.find_referrer(entry, old, is_over_capacity=True) is not None
        ):
            continue
        too_many -= old.member_rows
        group.clear_timer(entry, old)
        group.purge(entry, old)


def _resume(entry: ApplyContext, found: Group) -> None:
    group.clear_timer(entry, found)
    found.state, found.reason, found.ended_ms = State.RUNNING, 0, 0
    found.is_cancelled = found.is_abandoned = found.is_purging = False
    if found.is_retried_alone and found.member is not None:
        group.mark_retried_alone(entry, found.member)
    _publish_state(entry, found)
    group.emit(entry, EventKind.GROUP_RESUMED, found)
    if found.has_children and not found.is_retried_alone:
        notify_children(entry, found, RETRIED)


def _publish_state(entry: ApplyContext, found: Group) -> None:
    """It is written at once, for who looks at its state in this entry; and counted by the group round it."""
    if found.member is not None:
        group.update_counts(entry, found, found.member)
    group.write(entry, found)


def _purge_group(entry: ApplyContext, found: Group) -> None:
    """It becomes a tombstone."""
    txn = entry.txn
    group.clear_timer(entry, found)
    if found.member is not None:
        group.remove_member(entry, found.member)
    del entry.groups[found.id]
    entry.counts.add(keys.COUNT_GROUPS, -1)
    txn.delete(Table.KEYS, keys.group(found.id))
    retention.put_tombstone(entry, found, group.content_hash(found.name))
    group.emit(entry, EventKind.GROUP_PURGED, found)


# ---- what is done to all members --------------------------------------------------------------------------


def _run_work_slice(entry: ApplyContext, room: int) -> int:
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
        done = UNDO_COST * undo_submit.submit_slice(entry, id, -(-room // UNDO_COST))
        return room if entry.is_read_budget_spent else done
    if verb == group.ABANDON:
        some = [id[at : at + limits.ID_BYTES] for at in range(0, len(id), limits.ID_BYTES)][:most]
        for one in some:
            cancel.cancel_if_orphaned(entry, one, until, argument)
        if rest := id[len(some) * limits.ID_BYTES :]:  # before an undo waits for one of these
            txn.put(Table.KEYS, key, cbor.dumps([verb, rest, behind, until, argument]))
        else:
            txn.delete(Table.KEYS, key)
        return limits.GROUP_WORK_COST * len(some)
    rows = [row for row in group.read_members(txn, id, behind, most) if row.position <= until]
    for row in rows:
        if entry.is_read_budget_spent:
            break
        if not row.is_alias and _exists(entry, row.id):
            _MEMBER_ACTIONS[verb](entry, row.id, argument)
        elif verb == group.PURGE:
            _delete_placeholder(entry, id, row.position)
        behind = row.position
    txn.delete(Table.KEYS, key)
    if len(rows) == most or entry.is_read_budget_spent:
        group.queue_work(entry, [verb, id, behind, until, argument])
    elif verb in (group.RETRY, group.RETRY_ALONE):
        found = group.must_load(entry, id)
        found.pending_retries -= 1
        group.mark_dirty(entry, found)
    return room if entry.is_read_budget_spent else max(1, limits.GROUP_WORK_COST * len(rows))


def _exists(entry: ApplyContext, id: bytes) -> bool:
    return entry.txn.get(Table.TASKS, id) is not None or group.load(entry, id) is not None


def _delete_placeholder(entry: ApplyContext, id: bytes, place: bytes) -> None:
    found = group.must_load(entry, id)
    if found.is_purging:  # else it goes on
        group.delete_placeholder(entry, found, place)


def _retry_member(entry: ApplyContext, id: bytes, delay_ms: int, *, is_alone: bool = False) -> None:
    task = load(entry, id)
    if task is None:
        group.retry(entry, group.must_load(entry, id), delay_ms, is_alone=is_alone)
    elif (
        task.state in retry_purge.RETRYABLE
        and task.reason not in NO_FAILURE
        and dependency_edges.validate_retry(entry.txn, task) is None
    ):  # else it comes back with the task because of which it was skipped
        retry_purge.retry_task(entry, task, delay_ms, is_alone=is_alone)


def _purge_member(entry: ApplyContext, id: bytes, _argument: int) -> None:
    task = load(entry, id)
    if task is None:
        group.purge(entry, group.must_load(entry, id))
    elif (
        task.state in FINAL_STATES
        and inputs.find_purge_blocker(entry.txn, task) is None
        and not undo.is_pending(entry.txn, task)
    ):
        retention.purge_task(entry, task)


_MEMBER_ACTIONS: Final[dict[int, Callable[[ApplyContext, bytes, int], object]]] = {
    group.CANCEL: cancel.cancel_one,
    group.RETRY: _retry_member,
    group.RETRY_ALONE: partial(_retry_member, is_alone=True),
    group.PURGE: _purge_member,
}
