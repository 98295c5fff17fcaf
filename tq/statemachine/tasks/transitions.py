"""From one state to another: every row that hangs on a state is written and removed here, and nowhere else but in the
hot paths of submit, claim and report, which do the same for the plain case in bulk.

| state              | rows beside header and spec                                  |
|--------------------|--------------------------------------------------------------|
| scheduled          | TIMERS due                                                   |
| pending            | READY, or what ``statemachine/limits/key_limits.py`` has instead                      |
| running            | HELD; TIMERS timeout, grace (while cancelling)               |
| an end             | ENDED; completed: RESULTS, TIMERS result_ttl; TIMERS kept    |
| never started      | TIMERS expires                                               |
| not ended          | TIMERS deadline                                              |
| while it counts    | KEYS unique                                                  |
| not ended          | HISTORY checkpoint                                           |
| waiting, asleep    | TIMERS wake                                                  |

What tasks that depend on others have is in ``statemachine/workflows/dependencies.py``, what those of a group have in
``statemachine/workflows/group.py``.

Timers go with their cause, so a timer that is due always means what it says.
"""

from __future__ import annotations

from typing import Any, Final

from tq import limits
from tq.model import cbor
from tq.model.enums import ENDS, EventKind, Reason, State
from tq.model.task_spec import Spec, parse
from tq.statemachine.apply_context import Entry
from tq.statemachine.attempts import checkpoint
from tq.statemachine.commands import WORKFLOW_RULES, Timer
from tq.statemachine.durable import undo
from tq.statemachine.limits import fairness, key_limits
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import BAND, Event, Task
from tq.statemachine.workflows import inputs
from tq.statemachine.workflows.group import Group, count
from tq.store import keys
from tq.store.tables import Table

ENDED, RETRIED = range(2)
"""What is told of a task to those that depend on it."""
IDLE: Final = frozenset({State.WAITING, State.SCHEDULED, State.PENDING})

_END_EVENTS: Final = {
    State.COMPLETED: int(EventKind.COMPLETED),
    State.CANCELLED: int(EventKind.CANCELLED),
    State.EXPIRED: int(EventKind.EXPIRED),
    State.DEAD: int(EventKind.DEAD),
    State.SKIPPED: int(EventKind.SKIPPED),
}


def load(entry: Entry, id: bytes) -> Task | None:
    raw = entry.txn.get(Table.TASKS, id)
    return None if raw is None else t.unpack(id, raw)


def must_load(entry: Entry, id: bytes) -> Task:
    """One that something else in the state names."""
    task = load(entry, id)
    assert task is not None, f"task {id.hex()} is referenced but is missing from the store"
    return task


def save(entry: Entry, task: Task) -> None:
    if task.member is not None:
        count(entry, task, task.member)
    entry.txn.put(Table.TASKS, task.id, task.pack())


def emit(entry: Entry, kind: EventKind, task: Task, extra: object = None) -> None:
    entry.events.add(int(kind), task.id, task.queue, task.type, task.fence, extra)


# ---- the moves. Each saves the task -----------------------------------------------------------------


def begin(
    entry: Entry,
    task: Task,
    expires_in_ms: int | None,
    deadline_ms: int | None,
    event: Event,
    due: int,
    *,
    is_promise: bool = False,
) -> None:
    """A task, new, retried, or with nothing more to wait for, is on its way."""
    if is_promise and expires_in_ms is None:
        expires_in_ms = limits.PROMISE_MS_DEFAULT
    start_clocks(entry, task, expires_in_ms, deadline_ms)
    if is_promise:
        to_waiting(entry, task, event)
        task.reason = Reason.UNANSWERED
        save(entry, task)
        emit(entry, EventKind.WAITING, task, 0)
    elif due > entry.time_ms:
        to_scheduled(entry, task, event, due)
    else:
        to_pending(entry, task, event)


def to_waiting(entry: Entry, task: Task, event: Event) -> None:
    """The caller saves it, when it knows for how much it waits."""
    _change(entry, task, event, State.WAITING)


def to_sleep(entry: Entry, task: Task, until_ms: int | None) -> None:
    """Its function has begun, and waits. The caller saves it."""
    task.reason = Reason.ASLEEP
    _change(entry, task, Event.WAIT, State.WAITING)
    task.due = until_ms or 0
    if task.due:
        entry.txn.put(Table.TIMERS, keys.timer(Timer.WAKE, task.due, task.id), b"")


def to_pending(
    entry: Entry, task: Task, event: Event, *, keeps_place: bool = False, place: tuple[int, int] | None = None
) -> None:
    """At the end of its line, where it stood, or at a place that nobody else has."""
    _change(entry, task, event, State.PENDING)
    if not keeps_place:
        task.due = entry.time_ms
        task.ready_index, task.ready_ordinal = place or entry.next_place()
        if entry.rules.fair and task.queue in entry.rules.fair:
            task.ready_index, task.ready_ordinal = fairness.place(
                entry, task.queue, task.priority, entry.spec(task.id).fair_key
            )
    if task.flags & t.LIMITED:
        key_limits.enter(entry, task)
    else:
        key_limits.show(entry, task.id, *key_limits.place_of(entry, task))
    save(entry, task)
    if event is not Event.SUBMIT:
        emit(entry, EventKind.READY, task)


def to_scheduled(entry: Entry, task: Task, event: Event, due_ms: int) -> None:
    _change(entry, task, event, State.SCHEDULED)
    task.due = due_ms
    entry.txn.put(Table.TIMERS, keys.timer(Timer.DUE, due_ms, task.id), b"")
    save(entry, task)
    emit(entry, EventKind.SCHEDULED, task, due_ms)


def to_running(entry: Entry, task: Task, session: bytes, worker: str, fence: int) -> None:
    """The general form of what ``statemachine/attempts/claim.py`` does in bulk; the caller counts the lease and hands
    it on."""
    _change(entry, task, Event.CLAIM, State.RUNNING)
    task.attempt += 1
    task.fence = fence
    task.started = entry.time_ms
    task.session = session
    task.worker = worker
    if task.expires:
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.EXPIRES, task.expires, task.id))
        task.expires = 0
    if task.timeout:
        entry.txn.put(Table.TIMERS, keys.timer(Timer.TIMEOUT, task.started + task.timeout, task.id), b"")
    entry.txn.put(Table.HELD, session + task.id, keys.pack_u64(fence))
    save(entry, task)
    emit(entry, EventKind.STARTED, task)


def to_completed(entry: Entry, task: Task, event: Event, result: list[Any]) -> None:
    """result: [content type, bytes]"""
    if not inputs.is_taken(entry.txn, task):
        begin_result_ttl(entry, task, entry.time_ms)
    to_end(entry, task, event, State.COMPLETED)
    entry.txn.put(Table.RESULTS, task.id, cbor.dumps(result))


def to_end(
    entry: Entry, task: Task, event: Event, state: State, reason: Reason = Reason.NONE, *, is_timed_out: bool = False
) -> None:
    was_cut_off = is_timed_out or (task.state is State.RUNNING and event in (Event.DEADLINE, Event.GRACE))
    _change(entry, task, event, state)
    txn = entry.txn
    if task.expires:
        txn.delete(Table.TIMERS, keys.timer(Timer.EXPIRES, task.expires, task.id))
    if task.deadline:
        txn.delete(Table.TIMERS, keys.timer(Timer.DEADLINE, task.deadline, task.id))
    task.expires = task.deadline = 0
    checkpoint.drop(txn, task)
    if task.flags & t.LIMITED:
        key_limits.end(entry, task)
    task.flags &= ~t.CANCELLING
    task.reason = reason
    task.ended = entry.time_ms
    txn.put(Table.ENDED, keys.pack_ended(state, task.ended, task.id), b"")
    own_keep_ms = entry.rules.of(task.queue).keep_ms(state)
    if inputs.is_taken(txn, task):
        task.flags |= t.KEPT  # until nobody needs it any more
    elif own_keep_ms is not None:
        task.flags |= t.KEPT
        task.grace = entry.time_ms + own_keep_ms
        txn.put(Table.TIMERS, keys.timer(Timer.KEPT, task.grace, task.id), b"")
    elif state is not State.DEAD:
        entry.counts.add(keys.COUNT_FINISHED, 1)
    save(entry, task)
    entry.events.add(_END_EVENTS[state], task.id, task.queue, task.type, task.fence, t.REASON_TEXTS[reason])
    if state is State.COMPLETED:
        free_inputs(entry, task)
    elif task.flags & t.HAS_CHECKPOINT:
        undo.plan(entry, task, was_cut_off=was_cut_off)
    if task.flags & t.HAS_CHILDREN:
        notify_children(entry, task, ENDED)


def notify_children(entry: Entry, task: Task | Group, what: int) -> None:
    """What has become of it is written down for good; who depends on it is told at the end of the entry, or later
    (``statemachine/workflows/dependencies.py``)."""
    news = [what, task.id, int(task.state), task.reason, None]
    if what == ENDED and task.reason == Reason.REPLACED:
        news.append(debounce.heir(entry.txn, task.id))
    entry.txn.put(Table.KEYS, keys.news(keys.PLACE.pack(*entry.next_place())), cbor.dumps(news))
    entry.has_news = True


def free_inputs(entry: Entry, task: Task, *, is_leaving: bool = False) -> None:
    """It needs no results of others any more. The times of those that nobody needs now begin; if it leaves, they have
    begun with their ends."""
    if not task.flags & t.HAS_PARENTS:
        return
    for id in inputs.drop_takers(entry.txn, task):
        free(entry, id, is_over=is_leaving and entry.state_format >= WORKFLOW_RULES)


def need_no_more(entry: Entry, id: bytes, taker: bytes) -> None:
    """A task does not need the result of this one any more."""
    entry.txn.delete(Table.KEYS, keys.taker(id, taker))
    if inputs.taker_of(entry.txn, id) is None:
        free(entry, id)


def free(entry: Entry, id: bytes, *, is_over: bool = False) -> None:
    """Nobody needs its result any more. is_over: and somebody might have until now, but did not."""
    parent = load(entry, id)
    if parent is None or parent.state not in ENDS:
        return  # of a group the members are looked at when they are to go
    entry.txn.put(Table.KEYS, keys.freed(id), keys.pack_u64(entry.time_ms))
    parent.grace = max(
        entry.time_ms, (parent.ended if is_over else entry.time_ms) + keep_ms(entry, parent, parent.state)
    )
    entry.txn.put(Table.TIMERS, keys.timer(Timer.KEPT, parent.grace, id), b"")
    if parent.state is State.COMPLETED:
        begin_result_ttl(entry, parent, entry.time_ms)
    save(entry, parent)


def hold(entry: Entry, task: Task) -> None:
    """Somebody will need an ended task: until then its times do not run."""
    txn = entry.txn
    if task.flags & t.KEPT:
        txn.delete(Table.TIMERS, keys.timer(Timer.KEPT, task.grace, task.id))
    elif task.state is not State.DEAD:
        entry.counts.add(keys.COUNT_FINISHED, -1)
    end_result_ttl(entry, task)
    task.flags |= t.KEPT
    task.grace = 0
    save(entry, task)


def keep_on(entry: Entry, task: Task) -> None:
    """An ended task is to go, and somebody may still ask for it: look again after as long."""
    keep_for(entry, task, look_ms(entry, task))


def keep_for(entry: Entry, task: Task, wait_ms: int) -> None:
    """An ended task is to go then, unless somebody may still ask for it."""
    hold(entry, task)
    task.grace = entry.time_ms + wait_ms
    entry.txn.put(Table.TIMERS, keys.timer(Timer.KEPT, task.grace, task.id), b"")
    save(entry, task)


def look_ms(entry: Entry, item: Task | Group) -> int:
    """When it is looked again whether somebody may ask for it."""
    wait_ms = max(keep_ms(entry, item, item.state), limits.NEEDED_KEEP_MS_MIN)
    if entry.state_format < WORKFLOW_RULES:
        return wait_ms
    return max(wait_ms, min(entry.time_ms - item.ended, limits.FINISHED_KEEP_MS_DEFAULT))


def begin_result_ttl(entry: Entry, task: Task, since_ms: int) -> None:
    """The caller saves the task."""
    ttl_ms = result_ttl_ms(entry, task)
    if ttl_ms < keep_ms(entry, task, State.COMPLETED):  # else the task goes no later than its result
        task.flags |= t.HAS_RESULT_TIMER
        entry.txn.put(Table.TIMERS, keys.timer(Timer.RESULT_TTL, since_ms + ttl_ms, task.id), b"")


def end_result_ttl(entry: Entry, task: Task) -> None:
    if task.flags & t.HAS_RESULT_TIMER:
        until_ms = inputs.kept_since(entry.txn, task) + result_ttl_ms(entry, task)
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.RESULT_TTL, until_ms, task.id))
        task.flags &= ~t.HAS_RESULT_TIMER


def keep_ms(entry: Entry, item: Task | Group, state: State) -> int:
    """How long an end lasts. Of a group as long as that of any of its members."""
    if isinstance(item, Group):
        numbers = [entry.queues.numbers.get(name) for name in item.queues]
        return max([_keep_ms(entry, number, state) for number in numbers], default=_keep_ms(entry, None, state))
    return _keep_ms(entry, item.queue, state)


def _keep_ms(entry: Entry, queue: int | None, state: State) -> int:
    own_ms = None if queue is None else entry.rules.of(queue).keep_ms(state)
    if own_ms is not None:
        return own_ms
    return entry.settings.dead_keep_ms if state is State.DEAD else entry.settings.finished_keep_ms


def start_clocks(entry: Entry, task: Task, expires_in_ms: int | None, deadline_ms: int | None) -> None:
    """At submit and at a retry: relative times run from now."""
    if expires_in_ms is not None:
        task.expires = entry.time_ms + expires_in_ms
        entry.txn.put(Table.TIMERS, keys.timer(Timer.EXPIRES, task.expires, task.id), b"")
    if deadline_ms is not None:
        task.deadline = entry.time_ms + deadline_ms
        entry.txn.put(Table.TIMERS, keys.timer(Timer.DEADLINE, task.deadline, task.id), b"")


def bury_rows(entry: Entry, task: Task) -> None:
    """An ended task leaves: the rows of its state, and its count."""
    t.check(task.state, Event.PURGE, None)
    _leave(entry, task)
    entry.counts.add(keys.count_state(task.queue, task.state, BAND[task.priority]), -1)


# ---- inside -----------------------------------------------------------------------------------------


def _change(entry: Entry, task: Task, event: Event, new: State) -> None:
    old = None if event is Event.SUBMIT else task.state
    t.check(old, event, new)
    counted = old is not None and counts_unique(task.flags, old)
    if old is not None:
        _leave(entry, task, is_granted=new is State.RUNNING)
        entry.counts.add(keys.count_state(task.queue, old, _band(task, old)), -1)
    if old is State.WAITING and task.reason in (Reason.ASLEEP, Reason.UNANSWERED):
        task.reason = Reason.NONE
    if old is State.RUNNING and new is not State.COMPLETED:
        task.session, task.worker = b"", ""  # the history knows; of a completed attempt the header does
    task.state = new
    if task.flags & t.HAS_LATER and old in IDLE and new not in IDLE:
        debounce.over(entry, task)
    entry.counts.add(keys.count_state(task.queue, new, _band(task, new)), 1)
    counts = counts_unique(task.flags, new)
    if counts and not counted:
        entry.txn.put(Table.KEYS, keys.unique(task.unique_hash, task.id), b"")
    elif counted and not counts:
        entry.txn.delete(Table.KEYS, keys.unique(task.unique_hash, task.id))


def _band(task: Task, state: State) -> int:
    return keys.ASLEEP_BAND if state is State.WAITING and task.reason == Reason.ASLEEP else BAND[task.priority]


def counts_unique(flags: int, state: State) -> bool:
    """Whether a task holds its unique key in this state."""
    return bool(flags & t.HAS_UNIQUE) and (
        state in IDLE or (state is State.RUNNING and bool(flags & t.UNIQUE_RUNNING))
    )  # fmt: skip


def _leave(entry: Entry, task: Task, *, is_granted: bool = False) -> None:
    txn = entry.txn
    state = task.state
    if state is State.PENDING:
        if task.flags & t.LIMITED:
            key_limits.leave(entry, task, is_granted=is_granted)
        else:
            key_limits.hide(entry, *key_limits.place_of(entry, task))
    elif state is State.SCHEDULED:
        found = txn.delete(Table.TIMERS, keys.timer(Timer.DUE, task.due, task.id))
        assert found, f"scheduled task {task.id.hex()} has no timer"
    elif state is State.RUNNING:
        _let_go(entry, task)
    elif state is State.WAITING:
        task.grace = 0
        if task.reason == Reason.ASLEEP and task.due:
            txn.delete(Table.TIMERS, keys.timer(Timer.WAKE, task.due, task.id))
    elif state in ENDS:
        _leave_end(entry, task)


def _let_go(entry: Entry, task: Task) -> None:
    """The grant is over."""
    txn = entry.txn
    found = txn.delete(Table.HELD, task.session + task.id)
    assert found, f"running task {task.id.hex()} is not held by its session"
    entry.sessions[task.session].held -= 1
    entry.released.append((task.id, task.fence))
    if task.timeout:
        txn.delete(Table.TIMERS, keys.timer(Timer.TIMEOUT, task.started + task.timeout, task.id))
    if task.grace:
        txn.delete(Table.TIMERS, keys.timer(Timer.GRACE, task.grace, task.id))
        task.grace = 0
    if task.limits is not None:
        key_limits.free_slot(entry, task.id, task.limits)


def _leave_end(entry: Entry, task: Task) -> None:
    txn = entry.txn
    found = txn.delete(Table.ENDED, keys.pack_ended(task.state, task.ended, task.id))
    assert found, f"task {task.id.hex()} is missing from the index of finished tasks"
    if task.flags & t.KEPT:
        txn.delete(Table.TIMERS, keys.timer(Timer.KEPT, task.grace, task.id))
        task.flags &= ~t.KEPT
        task.grace = 0
    elif task.state is not State.DEAD:
        entry.counts.add(keys.COUNT_FINISHED, -1)
    if task.state is State.COMPLETED:
        txn.delete(Table.RESULTS, task.id)
        end_result_ttl(entry, task)
    if task.flags & t.HAS_CHECKPOINT:
        undo.forget_times(entry, task)
    if task.flags & t.HAS_CHILDREN:
        txn.delete(Table.KEYS, keys.freed(task.id))
    task.ended = 0


def result_ttl_ms(entry: Entry, task: Task) -> int:
    if task.given is not None:
        return task.given.result_ttl_ms
    own = bool(task.flags & t.OWN_RESULT_TTL)
    return spec_of(entry, task.id).result_ttl_ms if own else limits.RESULT_TTL_MS_DEFAULT


def spec_of(entry: Entry, id: bytes) -> Spec:
    raw = entry.txn.get(Table.SPECS, id)
    assert raw is not None, f"task {id.hex()} has no spec"
    entry.read_bytes += len(raw)
    return parse(raw)
