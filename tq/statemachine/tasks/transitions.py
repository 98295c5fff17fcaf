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
from tq.model.enums import FINAL_STATES, EventKind, Reason, State
from tq.model.task_spec import Spec, parse
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import checkpoint
from tq.statemachine.commands import WORKFLOW_RULES_FORMAT, Timer
from tq.statemachine.durable import undo
from tq.statemachine.limits import fairness, key_limits
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import BAND_BY_PRIORITY, Event, Task
from tq.statemachine.workflows import inputs
from tq.statemachine.workflows.group import Group, update_counts
from tq.store import keys
from tq.store.tables import Table

ENDED, RETRIED = range(2)
"""What is told of a task to those that depend on it."""
QUEUED_STATES: Final = frozenset({State.WAITING, State.SCHEDULED, State.PENDING})

_END_EVENTS: Final = {
    State.COMPLETED: int(EventKind.COMPLETED),
    State.CANCELLED: int(EventKind.CANCELLED),
    State.EXPIRED: int(EventKind.EXPIRED),
    State.DEAD: int(EventKind.DEAD),
    State.SKIPPED: int(EventKind.SKIPPED),
}


def load(entry: ApplyContext, id: bytes) -> Task | None:
    raw = entry.txn.get(Table.TASKS, id)
    return None if raw is None else t.unpack(id, raw)


def must_load(entry: ApplyContext, id: bytes) -> Task:
    """One that something else in the state names."""
    task = load(entry, id)
    assert task is not None, f"task {id.hex()} is referenced but is missing from the store"
    return task


def save(entry: ApplyContext, task: Task) -> None:
    if task.member is not None:
        update_counts(entry, task, task.member)
    entry.txn.put(Table.TASKS, task.id, task.pack())


def emit(entry: ApplyContext, kind: EventKind, task: Task, extra: object = None) -> None:
    entry.events.add(int(kind), task.id, task.queue, task.type, task.fence, extra)


# ---- the moves. Each saves the task -----------------------------------------------------------------


def enqueue(
    entry: ApplyContext,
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
    start_time_limits(entry, task, expires_in_ms, deadline_ms)
    if is_promise:
        to_waiting(entry, task, event)
        task.reason = Reason.UNANSWERED
        save(entry, task)
        emit(entry, EventKind.WAITING, task, 0)
    elif due > entry.time_ms:
        to_scheduled(entry, task, event, due)
    else:
        to_pending(entry, task, event)


def to_waiting(entry: ApplyContext, task: Task, event: Event) -> None:
    """The caller saves it, when it knows for how much it waits."""
    _change_state(entry, task, event, State.WAITING)


def to_suspended(entry: ApplyContext, task: Task, until_ms: int | None) -> None:
    """Its function has begun, and waits. The caller saves it."""
    task.reason = Reason.ASLEEP
    _change_state(entry, task, Event.WAIT, State.WAITING)
    task.due_ms = until_ms or 0
    if task.due_ms:
        entry.txn.put(Table.TIMERS, keys.timer(Timer.WAKE, task.due_ms, task.id), b"")


def to_pending(
    entry: ApplyContext,
    task: Task,
    event: Event,
    *,
    keeps_position: bool = False,
    position: tuple[int, int] | None = None,
) -> None:
    """At the end of its line, where it stood, or at a place that nobody else has."""
    _change_state(entry, task, event, State.PENDING)
    if not keeps_position:
        task.due_ms = entry.time_ms
        task.ready_index, task.ready_ordinal = position or entry.next_position()
        if entry.queue_settings.fair_ordinals and task.queue in entry.queue_settings.fair_ordinals:
            task.ready_index, task.ready_ordinal = fairness.assign_position(
                entry, task.queue, task.priority, entry.load_spec(task.id).fair_key
            )
    if task.flags & t.LIMITED:
        key_limits.enqueue(entry, task)
    else:
        key_limits.add_to_ready(entry, task.id, *key_limits.ready_key_parts(entry, task))
    save(entry, task)
    if event is not Event.SUBMIT:
        emit(entry, EventKind.READY, task)


def to_scheduled(entry: ApplyContext, task: Task, event: Event, due_ms: int) -> None:
    _change_state(entry, task, event, State.SCHEDULED)
    task.due_ms = due_ms
    entry.txn.put(Table.TIMERS, keys.timer(Timer.DUE, due_ms, task.id), b"")
    save(entry, task)
    emit(entry, EventKind.SCHEDULED, task, due_ms)


def to_running(entry: ApplyContext, task: Task, session: bytes, worker: str, fence: int) -> None:
    """The general form of what ``statemachine/attempts/claim.py`` does in bulk; the caller counts the lease and hands
    it on."""
    _change_state(entry, task, Event.CLAIM, State.RUNNING)
    task.attempt += 1
    task.fence = fence
    task.started_ms = entry.time_ms
    task.session = session
    task.worker = worker
    if task.expires_ms:
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.EXPIRES, task.expires_ms, task.id))
        task.expires_ms = 0
    if task.timeout_ms:
        entry.txn.put(Table.TIMERS, keys.timer(Timer.TIMEOUT, task.started_ms + task.timeout_ms, task.id), b"")
    entry.txn.put(Table.HELD, session + task.id, keys.pack_u64(fence))
    save(entry, task)
    emit(entry, EventKind.STARTED, task)


def to_completed(entry: ApplyContext, task: Task, event: Event, result: list[Any]) -> None:
    """result: [content type, bytes]"""
    if not inputs.has_consumer(entry.txn, task):
        start_result_ttl(entry, task, entry.time_ms)
    to_final(entry, task, event, State.COMPLETED)
    entry.txn.put(Table.RESULTS, task.id, cbor.dumps(result))


def to_final(
    entry: ApplyContext,
    task: Task,
    event: Event,
    state: State,
    reason: Reason = Reason.NONE,
    *,
    is_timed_out: bool = False,
) -> None:
    was_cut_off = is_timed_out or (task.state is State.RUNNING and event in (Event.DEADLINE, Event.GRACE))
    _change_state(entry, task, event, state)
    txn = entry.txn
    if task.expires_ms:
        txn.delete(Table.TIMERS, keys.timer(Timer.EXPIRES, task.expires_ms, task.id))
    if task.deadline_ms:
        txn.delete(Table.TIMERS, keys.timer(Timer.DEADLINE, task.deadline_ms, task.id))
    task.expires_ms = task.deadline_ms = 0
    checkpoint.delete(txn, task)
    if task.flags & t.LIMITED:
        key_limits.on_task_end(entry, task)
    task.flags &= ~t.CANCELLING
    task.reason = reason
    task.ended_ms = entry.time_ms
    txn.put(Table.ENDED, keys.pack_ended(state, task.ended_ms, task.id), b"")
    own_keep_ms = entry.queue_settings.get(task.queue).retention_ms(state)
    if inputs.has_consumer(txn, task):
        task.flags |= t.OWN_RETENTION  # until nobody needs it any more
    elif own_keep_ms is not None:
        task.flags |= t.OWN_RETENTION
        task.state_value = entry.time_ms + own_keep_ms
        txn.put(Table.TIMERS, keys.timer(Timer.KEPT, task.state_value, task.id), b"")
    elif state is not State.DEAD:
        entry.counts.add(keys.COUNT_FINISHED, 1)
    save(entry, task)
    entry.events.add(_END_EVENTS[state], task.id, task.queue, task.type, task.fence, t.REASON_NAMES[reason])
    if state is State.COMPLETED:
        release_inputs(entry, task)
    elif task.flags & t.HAS_CHECKPOINT:
        undo.schedule(entry, task, was_interrupted=was_cut_off)
    if task.flags & t.HAS_CHILDREN:
        notify_children(entry, task, ENDED)


def notify_children(entry: ApplyContext, task: Task | Group, what: int) -> None:
    """What has become of it is written down for good; who depends on it is told at the end of the entry, or later
    (``statemachine/workflows/dependencies.py``)."""
    news = [what, task.id, int(task.state), task.reason, None]
    if what == ENDED and task.reason == Reason.REPLACED:
        news.append(debounce.find_replacement(entry.txn, task.id))
    entry.txn.put(Table.KEYS, keys.propagation(keys.POSITION.pack(*entry.next_position())), cbor.dumps(news))
    entry.has_workflow_work = True


def release_inputs(entry: ApplyContext, task: Task, *, is_leaving: bool = False) -> None:
    """It needs no results of others any more. The times of those that nobody needs now begin; if it leaves, they have
    begun with their ends."""
    if not task.flags & t.HAS_PARENTS:
        return
    for id in inputs.remove_consumer(entry.txn, task):
        _start_retention(entry, id, counts_from_end=is_leaving and entry.state_format >= WORKFLOW_RULES_FORMAT)


def release_input(entry: ApplyContext, id: bytes, taker: bytes) -> None:
    """A task does not need the result of this one any more."""
    entry.txn.delete(Table.KEYS, keys.input_consumer(id, taker))
    if inputs.find_consumer(entry.txn, id) is None:
        _start_retention(entry, id)


def _start_retention(entry: ApplyContext, id: bytes, *, counts_from_end: bool = False) -> None:
    """Nobody needs its result any more. is_over: and somebody might have until now, but did not."""
    parent = load(entry, id)
    if parent is None or parent.state not in FINAL_STATES:
        return  # of a group the members are looked at when they are to go
    entry.txn.put(Table.KEYS, keys.freed(id), keys.pack_u64(entry.time_ms))
    parent.state_value = max(
        entry.time_ms,
        (parent.ended_ms if counts_from_end else entry.time_ms) + retention_ms(entry, parent, parent.state),
    )
    entry.txn.put(Table.TIMERS, keys.timer(Timer.KEPT, parent.state_value, id), b"")
    if parent.state is State.COMPLETED:
        start_result_ttl(entry, parent, entry.time_ms)
    save(entry, parent)


def pause_retention(entry: ApplyContext, task: Task) -> None:
    """Somebody will need an ended task: until then its times do not run."""
    txn = entry.txn
    if task.flags & t.OWN_RETENTION:
        txn.delete(Table.TIMERS, keys.timer(Timer.KEPT, task.state_value, task.id))
    elif task.state is not State.DEAD:
        entry.counts.add(keys.COUNT_FINISHED, -1)
    stop_result_ttl(entry, task)
    task.flags |= t.OWN_RETENTION
    task.state_value = 0
    save(entry, task)


def extend_retention(entry: ApplyContext, task: Task) -> None:
    """An ended task is to go, and somebody may still ask for it: look again after as long."""
    retain_for(entry, task, recheck_delay_ms(entry, task))


def retain_for(entry: ApplyContext, task: Task, wait_ms: int) -> None:
    """An ended task is to go then, unless somebody may still ask for it."""
    pause_retention(entry, task)
    task.state_value = entry.time_ms + wait_ms
    entry.txn.put(Table.TIMERS, keys.timer(Timer.KEPT, task.state_value, task.id), b"")
    save(entry, task)


def recheck_delay_ms(entry: ApplyContext, item: Task | Group) -> int:
    """When it is looked again whether somebody may ask for it."""
    wait_ms = max(retention_ms(entry, item, item.state), limits.NEEDED_KEEP_MS_MIN)
    if entry.state_format < WORKFLOW_RULES_FORMAT:
        return wait_ms
    return max(wait_ms, min(entry.time_ms - item.ended_ms, limits.FINISHED_KEEP_MS_DEFAULT))


def start_result_ttl(entry: ApplyContext, task: Task, since_ms: int) -> None:
    """The caller saves the task."""
    ttl_ms = result_ttl_ms(entry, task)
    if ttl_ms < retention_ms(entry, task, State.COMPLETED):  # else the task goes no later than its result
        task.flags |= t.HAS_RESULT_TIMER
        entry.txn.put(Table.TIMERS, keys.timer(Timer.RESULT_TTL, since_ms + ttl_ms, task.id), b"")


def stop_result_ttl(entry: ApplyContext, task: Task) -> None:
    if task.flags & t.HAS_RESULT_TIMER:
        until_ms = inputs.retention_start_ms(entry.txn, task) + result_ttl_ms(entry, task)
        entry.txn.delete(Table.TIMERS, keys.timer(Timer.RESULT_TTL, until_ms, task.id))
        task.flags &= ~t.HAS_RESULT_TIMER


def retention_ms(entry: ApplyContext, item: Task | Group, state: State) -> int:
    """How long an end lasts. Of a group as long as that of any of its members."""
    if isinstance(item, Group):
        numbers = [entry.queues.numbers.get(name) for name in item.queues]
        return max(
            [_queue_retention_ms(entry, number, state) for number in numbers],
            default=_queue_retention_ms(entry, None, state),
        )
    return _queue_retention_ms(entry, item.queue, state)


def _queue_retention_ms(entry: ApplyContext, queue: int | None, state: State) -> int:
    own_ms = None if queue is None else entry.queue_settings.get(queue).retention_ms(state)
    if own_ms is not None:
        return own_ms
    return entry.settings.dead_keep_ms if state is State.DEAD else entry.settings.finished_keep_ms


def start_time_limits(entry: ApplyContext, task: Task, expires_in_ms: int | None, deadline_ms: int | None) -> None:
    """At submit and at a retry: relative times run from now."""
    if expires_in_ms is not None:
        task.expires_ms = entry.time_ms + expires_in_ms
        entry.txn.put(Table.TIMERS, keys.timer(Timer.EXPIRES, task.expires_ms, task.id), b"")
    if deadline_ms is not None:
        task.deadline_ms = entry.time_ms + deadline_ms
        entry.txn.put(Table.TIMERS, keys.timer(Timer.DEADLINE, task.deadline_ms, task.id), b"")


def delete_state_rows(entry: ApplyContext, task: Task) -> None:
    """An ended task leaves: the rows of its state, and its count."""
    t.check_transition(task.state, Event.PURGE, None)
    _leave_state(entry, task)
    entry.counts.add(keys.count_state(task.queue, task.state, BAND_BY_PRIORITY[task.priority]), -1)


# ---- inside -----------------------------------------------------------------------------------------


def _change_state(entry: ApplyContext, task: Task, event: Event, new: State) -> None:
    old = None if event is Event.SUBMIT else task.state
    t.check_transition(old, event, new)
    counted = old is not None and holds_unique_key(task.flags, old)
    if old is not None:
        _leave_state(entry, task, is_granted=new is State.RUNNING)
        entry.counts.add(keys.count_state(task.queue, old, _band(task, old)), -1)
    if old is State.WAITING and task.reason in (Reason.ASLEEP, Reason.UNANSWERED):
        task.reason = Reason.NONE
    if old is State.RUNNING and new is not State.COMPLETED:
        task.session, task.worker = b"", ""  # the history knows; of a completed attempt the header does
    task.state = new
    if task.flags & t.HAS_EXTENDED_OPTIONS and old in QUEUED_STATES and new not in QUEUED_STATES:
        debounce.release_key(entry, task)
    entry.counts.add(keys.count_state(task.queue, new, _band(task, new)), 1)
    counts = holds_unique_key(task.flags, new)
    if counts and not counted:
        entry.txn.put(Table.KEYS, keys.unique(task.unique_hash, task.id), b"")
    elif counted and not counts:
        entry.txn.delete(Table.KEYS, keys.unique(task.unique_hash, task.id))


def _band(task: Task, state: State) -> int:
    return (
        keys.SUSPENDED_BAND
        if state is State.WAITING and task.reason == Reason.ASLEEP
        else BAND_BY_PRIORITY[task.priority]
    )


def holds_unique_key(flags: int, state: State) -> bool:
    """Whether a task holds its unique key in this state."""
    return bool(flags & t.HAS_UNIQUE) and (
        state in QUEUED_STATES or (state is State.RUNNING and bool(flags & t.UNIQUE_RUNNING))
    )  # fmt: skip


def _leave_state(entry: ApplyContext, task: Task, *, is_granted: bool = False) -> None:
    txn = entry.txn
    state = task.state
    if state is State.PENDING:
        if task.flags & t.LIMITED:
            key_limits.dequeue(entry, task, is_granted=is_granted)
        else:
            key_limits.remove_from_ready(entry, *key_limits.ready_key_parts(entry, task))
    elif state is State.SCHEDULED:
        found = txn.delete(Table.TIMERS, keys.timer(Timer.DUE, task.due_ms, task.id))
        assert found, f"scheduled task {task.id.hex()} has no timer"
    elif state is State.RUNNING:
        _end_lease(entry, task)
    elif state is State.WAITING:
        task.state_value = 0
        if task.reason == Reason.ASLEEP and task.due_ms:
            txn.delete(Table.TIMERS, keys.timer(Timer.WAKE, task.due_ms, task.id))
    elif state in FINAL_STATES:
        _leave_final_state(entry, task)


def _end_lease(entry: ApplyContext, task: Task) -> None:
    """The grant is over."""
    txn = entry.txn
    found = txn.delete(Table.HELD, task.session + task.id)
    assert found, f"running task {task.id.hex()} is not held by its session"
    entry.sessions[task.session].held_count -= 1
    entry.released.append((task.id, task.fence))
    if task.timeout_ms:
        txn.delete(Table.TIMERS, keys.timer(Timer.TIMEOUT, task.started_ms + task.timeout_ms, task.id))
    if task.state_value:
        txn.delete(Table.TIMERS, keys.timer(Timer.GRACE, task.state_value, task.id))
        task.state_value = 0
    if task.limits is not None:
        key_limits.free_slot(entry, task.id, task.limits)


def _leave_final_state(entry: ApplyContext, task: Task) -> None:
    txn = entry.txn
    found = txn.delete(Table.ENDED, keys.pack_ended(task.state, task.ended_ms, task.id))
    assert found, f"task {task.id.hex()} is missing from the index of finished tasks"
    if task.flags & t.OWN_RETENTION:
        txn.delete(Table.TIMERS, keys.timer(Timer.KEPT, task.state_value, task.id))
        task.flags &= ~t.OWN_RETENTION
        task.state_value = 0
    elif task.state is not State.DEAD:
        entry.counts.add(keys.COUNT_FINISHED, -1)
    if task.state is State.COMPLETED:
        txn.delete(Table.RESULTS, task.id)
        stop_result_ttl(entry, task)
    if task.flags & t.HAS_CHECKPOINT:
        undo.clear_timer(entry, task)
    if task.flags & t.HAS_CHILDREN:
        txn.delete(Table.KEYS, keys.freed(task.id))
    task.ended_ms = 0


def result_ttl_ms(entry: ApplyContext, task: Task) -> int:
    if task.effective_options is not None:
        return task.effective_options.result_ttl_ms
    own = bool(task.flags & t.OWN_RESULT_TTL)
    return read_spec(entry, task.id).result_ttl_ms if own else limits.RESULT_TTL_MS_DEFAULT


def read_spec(entry: ApplyContext, id: bytes) -> Spec:
    raw = entry.txn.get(Table.SPECS, id)
    assert raw is not None, f"task {id.hex()} has no spec"
    entry.read_bytes += len(raw)
    return parse(raw)
