"""The record of a group, and how its members are counted.

Theory. A group ends when it is closed and none of its members is live. To know that without a look at a million
members, it has a count for each thing that a member can be (*column*). Each member says as what it is counted now, so
to count it again is always right; ``moves.save`` does it whenever a member is written. An entry keeps the groups that
it has touched in memory and writes each once, at its end (``group_transitions.py``).

A *step* is a task whose result is not one of the group's, as all but the last of a chain: the group waits for it, and
it is cancelled and retried with the group, but what becomes of it counts only by what it means for the others.

**Each call has its place.** Two calls may be one task, by a unique key; then that one stands at both, and is counted and
acted on at the first. A member that is purged alone keeps its place, where nothing is found then. (In states of older
formats, calls that were another's had none, and purged members lost theirs.)

All rows stand in KEYS:

| key                  | value                                                                   |
|----------------------|-------------------------------------------------------------------------|
| group                | the fields of ``Group`` as CBOR                                         |
| place in a group     | id of the task or group; its flags, STEP and AGAIN; and the id of the call, if that was another one |
| work                 | CBOR [verb, group, place behind which it goes on, place up to which members are meant, argument]; of ABANDON see ``cancel.py``; of UNDO the id of the task |

A member that is purged stays counted.

Rejected: to look at all members when one ends (too slow); a row of counts for each state (nine rows written for one).
"""  # noqa: W505 - a table

from __future__ import annotations

from collections.abc import Container
from heapq import heappush
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

import attrs

from tq.errors import InvalidState, TqError
from tq.limits import BATCH_TASKS_MAX, ID_BYTES
from tq.model import cbor
from tq.model.enums import FINAL_STATES, NO_FAILURE, EventKind, State
from tq.statemachine import stored_text
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT, Timer
from tq.statemachine.results import NO_QUEUE, NO_TYPE
from tq.statemachine.tasks.task import IN_GROUP, Membership, Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

if TYPE_CHECKING:
    from tq.statemachine.apply_context import ApplyContext

UNNEEDED, STEP_UNFINISHED, STEP_ENDED = range(len(State), len(State) + 3)
"""Columns behind those of the states."""
COLUMNS: Final = len(State) + 3
UNCOUNTED: Final = 255
STEP, ALIAS = 1, 2
UNFINISHED_STATES: Final = tuple(sorted(set(State) - FINAL_STATES))
CANCEL, RETRY, RETRY_ALONE, PURGE, ABANDON, UNDO = range(6)
"""What is done to all members, in slices; the last ones to a task or group alone (``cancel.py``,
``statemachine/durable/undo.py``)."""
WORK_END: Final = keys.prefix_end(keys.GROUP_WORK) or b""


class MemberRow(NamedTuple):
    """``is_again``: its task has one before it."""

    position: bytes
    id: bytes
    is_step: bool
    is_alias: bool


@attrs.define(eq=False)
class Group:
    """Times are log time in ms; 0: none. ``state``: running, completed, cancelled or dead.

    open_ms: given up if for so long nothing is added while no member is live; 0: it is closed. rings: its
    timer. depth: groups round it. rows: members that are there. queues: of its members, and of theirs. others: places
    of calls that were another's, and of members that were purged.
    is_leaving: it goes with its last member.
    retries: that have not come to all members yet. It has not ended until then: who
    asked for one waits for its new end.
    is_alone: in this entry, what was skipped because of it does not come back with it. is_touched: it is to be settled.
    """

    id: bytes
    name: str
    created_ms: int
    state: State = State.RUNNING
    reason: int = 0
    open_ms: int = 0
    ended_ms: int = 0
    timer_ms: int = 0
    depth: int = 0
    member_rows: int = 0
    has_children: bool = False
    is_cancelled: bool = False
    is_abandoned: bool = False
    is_purging: bool = False
    pending_retries: int = 0
    counts: list[int] = attrs.field(factory=lambda: [0] * COLUMNS)
    queues: list[str] = attrs.field(factory=list)
    placeholder_rows: int = 0
    member: Membership | None = None
    is_retried_alone: bool = False
    is_dirty: bool = False

    def pack(self) -> bytes:
        fields = attrs.astuple(self, recurse=False)
        _id, name, created, state, reason, *rest, others, member, _is_alone, _is_touched = fields
        rest += [others] if others else []  # as the rows of older formats, which have none
        return cbor.dumps([name, created, int(state), int(reason), *rest, None if member is None else member.pack()])

    @classmethod
    def unpack(cls, id: bytes, raw: bytes) -> Self:
        *fields, member = cbor.loads(raw)
        group = cls(id, *fields)
        group.state = State(group.state)
        group.member = None if member is None else Membership(*Membership.PACKED.unpack(member))
        return group

    @property
    def total(self) -> int:
        """Members that it ever had, without steps."""
        return sum(self.counts[:STEP_UNFINISHED])

    @property
    def unfinished_count(self) -> int:
        return (
            sum([self.counts[state] for state in UNFINISHED_STATES])
            + self.counts[STEP_UNFINISHED]
            + self.pending_retries
        )

    @property
    def failure_count(self) -> int:
        return sum([self.counts[state] for state in FINAL_STATES]) - self.counts[State.COMPLETED]


# ---- what is there ------------------------------------------------------------------------------------


def read(txn: ReadTxn, id: bytes) -> Group | None:
    raw = txn.get(Table.KEYS, keys.group(id))
    return None if raw is None else Group.unpack(id, raw)


def load(entry: ApplyContext, id: bytes) -> Group | None:
    """To be changed: it is written at the end of the entry."""
    found = entry.groups.get(id)
    if found is None:
        found = read(entry.txn, id)
        if found is not None:
            entry.groups[id] = found
            entry.has_workflow_work = True
    return found


def must_load(entry: ApplyContext, id: bytes) -> Group:
    """One that something else in the state names."""
    found = load(entry, id)
    assert found is not None, f"group {id.hex()} is referenced but is missing from the store"
    return found


def mark_dirty(entry: ApplyContext, group: Group) -> None:
    """It may have to end, go on or leave now."""
    if not group.is_dirty:
        group.is_dirty = True
        heappush(entry.dirty_groups, group.id)


def write(entry: ApplyContext, group: Group) -> None:
    entry.txn.put(Table.KEYS, keys.group(group.id), group.pack())


def emit(entry: ApplyContext, kind: EventKind, group: Group, extra: object = None) -> None:
    entry.events.add(int(kind), group.id, NO_QUEUE, NO_TYPE, 0, extra)


def read_members(txn: ReadTxn, group: bytes, behind: bytes, most: int) -> list[MemberRow]:
    """In the order of submission. Of one that was purged nothing else is there."""
    line = keys.members(group)
    rows = txn.scan(Table.KEYS, line + behind + b"\x00", keys.prefix_end(line), most)
    return [
        MemberRow(key[len(line) :], raw[:ID_BYTES], bool(raw[ID_BYTES] & STEP), bool(raw[ID_BYTES] & ALIAS))
        for key, raw in rows
    ]


def member_at(txn: ReadTxn, group: bytes, place: bytes) -> bytes | None:
    raw = txn.get(Table.KEYS, keys.members(group) + place)
    return None if raw is None else raw[:ID_BYTES]


def has_row_for(txn: ReadTxn, group: bytes, calls: Container[bytes]) -> bool:
    """One of these calls, of a single request, was another's task, and was given its place not long ago."""
    line = keys.members(group)
    rows = txn.scan_back(Table.KEYS, line, keys.prefix_end(line), BATCH_TASKS_MAX)
    return any(raw[ID_BYTES + 1 :] in calls for _key, raw in rows)


def state_of(txn: ReadTxn, id: bytes) -> State | None:
    group = read(txn, id)
    return None if group is None else group.state


def has_work(txn: ReadTxn) -> bool:
    return txn.first(Table.KEYS, keys.GROUP_WORK, WORK_END) is not None


def content_hash(name: str) -> bytes:
    """In the tombstone of a group; no task has one like it."""
    return b"g" + keys.hash_key(name)


def is_group_hash(content: bytes) -> bool:
    return len(content) == 1 + keys.HASH_BYTES


# ---- its timer: one while it is open, another one when it has ended -------------------------------------


def set_timer(entry: ApplyContext, group: Group, wait_ms: int) -> None:
    """In so long, if nothing happens."""
    clear_timer(entry, group)
    group.timer_ms = entry.time_ms + wait_ms
    entry.txn.put(Table.TIMERS, _timer_key(group), b"")


def clear_timer(entry: ApplyContext, group: Group) -> None:
    if group.timer_ms:
        entry.txn.delete(Table.TIMERS, _timer_key(group))
        group.timer_ms = 0


def close(entry: ApplyContext, group: Group) -> None:
    """Only its running members may add to it."""
    if group.open_ms:
        clear_timer(entry, group)
        group.open_ms = 0
        mark_dirty(entry, group)


def _timer_key(group: Group) -> bytes:
    return keys.timer(Timer.GROUP_OPEN if group.open_ms else Timer.GROUP_KEPT, group.timer_ms, group.id)


# ---- members ------------------------------------------------------------------------------------------


def join(entry: ApplyContext, item: Task | Group, member: Membership, call: bytes = b"") -> None:
    """The caller has it counted; to save a task does it. call: its id, if that was another one."""
    group = must_load(entry, member.group)
    item.member = member
    if isinstance(item, Task):
        item.flags |= IN_GROUP
    group.member_rows += 1
    entry.txn.put(
        Table.KEYS, keys.members(group.id) + member.position, item.id + bytes((member.is_step * STEP,)) + call
    )


def add_alias(entry: ApplyContext, group: Group, id: bytes, call: bytes, *, is_step: bool) -> None:
    """Another call that is a task which has its place."""
    place = keys.POSITION.pack(*entry.next_position())
    group.placeholder_rows += 1
    entry.txn.put(Table.KEYS, keys.members(group.id) + place, id + bytes((is_step * STEP | ALIAS,)) + call)


def update_counts(entry: ApplyContext, item: Task | Group, member: Membership) -> None:
    """As what it is now."""
    column = _column(item, member)
    if column == member.counted_as:
        return
    group = must_load(entry, member.group)
    if member.counted_as != UNCOUNTED:
        group.counts[member.counted_as] -= 1
    group.counts[column] += 1
    member.counted_as = column
    mark_dirty(entry, group)


def mark_retried_alone(entry: ApplyContext, member: Membership) -> None:
    """If the group goes on in this entry, nothing comes back with it."""
    group = must_load(entry, member.group)
    group.is_retried_alone = True


def transfer_membership(entry: ApplyContext, task: Task, member: Membership) -> Membership:
    """To one that replaces it. The caller saves both."""
    group = must_load(entry, member.group)
    group.counts[member.counted_as] -= 1
    group.member_rows -= 1
    task.member = None
    task.flags &= ~IN_GROUP
    return Membership(member.group, member.position, member.is_step, UNCOUNTED)


def remove_member(entry: ApplyContext, member: Membership) -> None:
    """It is purged."""
    group = must_load(entry, member.group)
    group.member_rows -= 1
    if entry.state_format >= WORKFLOW_RULES_FORMAT and not group.is_purging:
        group.placeholder_rows += 1
    else:
        entry.txn.delete(Table.KEYS, keys.members(group.id) + member.position)
    mark_dirty(entry, group)


def delete_placeholder(entry: ApplyContext, group: Group, place: bytes) -> None:
    """It leaves, and here stands no member."""
    entry.txn.delete(Table.KEYS, keys.members(group.id) + place)
    group.placeholder_rows -= 1
    mark_dirty(entry, group)


def _column(item: Task | Group, member: Membership) -> int:
    if member.is_step:
        return STEP_ENDED if item.state in FINAL_STATES else STEP_UNFINISHED
    return UNNEEDED if item.reason in NO_FAILURE else int(item.state)


# ---- what can be done to it: at once as far as it is the group's, the members follow --------------------


def cancel(entry: ApplyContext, group: Group, grace_ms: int) -> None:
    """It takes no more members, and ends as cancelled whatever they become."""
    if group.state in FINAL_STATES:
        return
    close(entry, group)
    group.is_cancelled = True
    _queue_member_work(entry, group, CANCEL, grace_ms)


def retry(entry: ApplyContext, group: Group, delay_ms: int, *, is_alone: bool = False) -> TqError | None:
    """What failed begins anew."""
    if group.state is State.COMPLETED or (group.state is State.RUNNING and not group.failure_count):
        return InvalidState(stored_text.GROUP_HAS_NO_FAILURES.format(id=group.id.hex()))
    group.pending_retries += 1
    group.is_retried_alone |= is_alone
    _queue_member_work(entry, group, RETRY_ALONE if is_alone else RETRY, delay_ms)
    return None


def purge(entry: ApplyContext, group: Group) -> TqError | None:
    if group.state not in FINAL_STATES:
        return InvalidState(stored_text.GROUP_UNFINISHED.format(id=group.id.hex()))
    group.is_purging = True
    _queue_member_work(entry, group, PURGE, 0)
    return None


def _queue_member_work(entry: ApplyContext, group: Group, verb: int, argument: int) -> None:
    mark_dirty(entry, group)
    until = keys.POSITION.pack(*entry.next_position())
    queue_work(entry, [verb, group.id, b"", until, argument])


def queue_work(entry: ApplyContext, work: list[Any]) -> None:
    """Behind all others."""
    entry.has_workflow_work = True
    entry.txn.put(Table.KEYS, keys.group_work(keys.POSITION.pack(*entry.next_position())), cbor.dumps(work))
