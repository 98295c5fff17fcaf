"""REPORT: what workers say became of their attempts. The fence alone decides whether it counts.

- the task runs under this fence: the outcome is applied;
- it does not, but this fence's worker said the same before: ALREADY;
- anything else is STALE: dropped, and, unless it differs from what that worker said in its content alone, counted and
  written in the history.

The plain case (complete, nothing special about the task) is done in bulk; all else goes an item at a time.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any, Final

from tq import limits
from tq.model import cbor
from tq.model.enums import FOLLOW, WAIT, EventKind, Outcome, Reason, ReportOutcome, State
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.attempts.error_text import truncate_error, unpack_error
from tq.statemachine.attempts.retries import fail, is_possible_backoff
from tq.statemachine.commands import Report
from tq.statemachine.durable import suspend
from tq.statemachine.durable.suspension_record import Suspension
from tq.statemachine.limits import key_limits, queue_limits
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import queue_child_cancellations
from tq.statemachine.tasks.task import (
    FRONT_BYTES,
    FRONT_PARTS,
    HEADER_BYTES,
    HEADER_CLASS,
    RECORD_VERSION,
    Event,
    HeaderClass,
    Task,
)
from tq.statemachine.tasks.transitions import emit, load, save, to_completed, to_final, to_pending, to_scheduled
from tq.statemachine.workflows import delegation
from tq.store import keys
from tq.store.tables import Table

ReportItem = Any  # ReportItem, see answers.py

_COMPLETE: Final = int(Outcome.COMPLETE)
_COMPLETED_EVENT: Final = int(EventKind.COMPLETED)
_RUNNING: Final = int(State.RUNNING)
_COMPLETED: Final = int(State.COMPLETED)
_APPLIED: Final = int(ReportOutcome.APPLIED)
_ALREADY: Final = int(ReportOutcome.ALREADY)
_STALE: Final = int(ReportOutcome.STALE)
_WORKER_REASONS: Final = (Reason.PERMANENT, Reason.UNMET, Reason.FUTILE)
_GENERAL_PATH_FLAGS: Final = ~(t.FAST_PATH_FLAGS | t.LIMITED)


def report(entry: ApplyContext, command: Report) -> list[ReportItem]:
    items: list[list[Any]] = command.items
    session, draw = command.session, command.draw
    ids = [item[0] for item in items]
    kept = entry.queue_settings.with_retention
    general = (
        len(set(ids)) < len(ids)
        or entry.settings.finished_keep_ms > limits.RESULT_TTL_MS_DEFAULT
        or not {FOLLOW, WAIT}.isdisjoint([item[2] for item in items])  # maybe for another one of these, which must know
    )
    headers: dict[Any, bytes] = {} if general else entry.txn.get_many(Table.TASKS, ids)
    unpack, pack, pack_ended = FRONT_PARTS.unpack_from, FRONT_PARTS.pack, keys.pack_ended
    dumps_bytes = cbor.dumps_bytes
    time_ms = entry.time_ms
    begin_events, released = entry.events.start_run, entry.released
    puts: list[tuple[bytes, bytes]] = []
    results: list[tuple[bytes, bytes]] = []
    ended: list[tuple[bytes, bytes]] = []
    heads: dict[str, bytes] = {}  # of results, by content type
    held: list[bytes] = []  # keys in HELD
    limited: list[tuple[bytes, t.KeyLimitIds]] = []
    known: dict[bytes, HeaderClass | None] = {}  # by the first part of the header; None: not plain
    ended_at = keys.pack_u64(time_ms)
    sessions: dict[bytes, int] = {}
    answers: list[ReportItem] = []
    here: HeaderClass | None = None  # whose run of events goes on
    completed: list[bytes] = []
    fences: list[int] = []
    for place, (id, fence, outcome, body) in enumerate(items):
        raw = headers.get(id)
        if raw is None or outcome != _COMPLETE:
            here = None
            answers.append(_report_one(entry, session, id, fence, outcome, body, draw, place))
            continue
        first, attempt, crashes, counts, current, started, _, size = unpack(raw)
        if first not in known:
            known[first] = _parse_header_class(first, kept)
        kind = known[first]
        if kind is None or current != fence:
            here = None
            answers.append(_report_one(entry, session, id, fence, outcome, body, draw, place))
            continue
        front = pack(kind.new_prefix, attempt, crashes, counts, fence, started, ended_at, size)
        kind.count += 1
        if kind.is_limited:
            own = t.unpack_limits(raw)
            raw = raw[:HEADER_BYTES] + raw[HEADER_BYTES + t.LIMITS.size :]
            limited.append((id, own))
            puts.append((id, front + raw[FRONT_BYTES:HEADER_BYTES] + t.pack_finished_limits(own) + raw[HEADER_BYTES:]))
        else:
            puts.append((id, front + raw[FRONT_BYTES:]))
        holder = raw[HEADER_BYTES : HEADER_BYTES + 16]
        content_type, result = body
        head = heads.get(content_type)
        if head is None:
            head = heads[content_type] = cbor.array_header(2) + cbor.dumps(content_type)
        results.append((id, head + dumps_bytes(result)))
        ended.append((pack_ended(_COMPLETED, time_ms, id), b""))
        held.append(holder + id)
        if kind is not here:
            here = kind
            completed, fences = begin_events(_COMPLETED_EVENT, kind.queue, kind.type)
        completed.append(id)
        fences.append(fence)
        released.append((id, fence))
        sessions[holder] = sessions.get(holder, 0) + 1
        answers.append(_APPLIED)
    if puts:
        t.check_transition(State.RUNNING, Event.COMPLETE, State.COMPLETED)
        txn = entry.txn
        txn.put_many(Table.TASKS, puts)
        txn.put_many(Table.RESULTS, results)
        txn.put_many(Table.ENDED, ended)
        txn.delete_many(Table.HELD, held)
        for holder, n in sessions.items():
            entry.sessions[holder].held_count -= n
        add = entry.counts.add
        for kind in known.values():
            if kind is not None and kind.count:
                add(keys.count_state(kind.queue, _RUNNING, kind.band), -kind.count)
                add(keys.count_state(kind.queue, _COMPLETED, kind.band), kind.count)
        add(keys.COUNT_FINISHED, len(puts))
        for id, own in limited:
            key_limits.free_slot(entry, id, own)
            key_limits.release_order_key(entry, own)
    return answers


def _parse_header_class(first: bytes, kept: Container[int]) -> HeaderClass | None:
    version, state, flags, reason, priority, queue, type_ = HEADER_CLASS.unpack(first)
    if state != _RUNNING or flags & _GENERAL_PATH_FLAGS or queue in kept or version != RECORD_VERSION:
        return None
    return HeaderClass(_COMPLETED, flags, reason, priority, queue, type_)


# ---- one at a time ------------------------------------------------------------------------------------


def _report_one(
    entry: ApplyContext, session: bytes, id: bytes, fence: int, outcome: int, body: Any, draw: int, place: int
) -> ReportItem:
    task = load(entry, id)
    if task is None:
        return [_STALE, None]
    if task.state is State.RUNNING and task.fence == fence:
        _apply_outcome(entry, task, Outcome(outcome), body, draw, place)
        return _APPLIED
    if task.state is State.COMPLETED and task.fence == fence:
        is_known = outcome == Outcome.COMPLETE
    elif outcome == Outcome.WAIT and suspend.is_repeat(entry, task, fence, body):
        return _ALREADY
    else:
        is_known = history.find_report(entry.txn, task, fence, outcome) is not None
    if is_known:
        return _ALREADY if _matches_recorded_outcome(entry, task, fence, outcome, body) else [_STALE, int(task.state)]
    history.record_stale(entry, task, session, fence, outcome)
    save(entry, task)
    emit(entry, EventKind.STALE_REFUSED, task, fence)
    return [_STALE, int(task.state)]


def _matches_recorded_outcome(entry: ApplyContext, task: Task, fence: int, outcome: int, body: Any) -> bool:
    """Whether an outcome of the kind that this fence reported is the one that was recorded: the same answer is lost on
    its way and asked for again every day, but who says something else must learn that it did not count.

    Compared is what is still there: the result until its time is over, the error as it was cut, and what became of the
    task for as long as that follows from the outcome alone. What nothing speaks against is taken for the same.
    """
    if outcome == Outcome.COMPLETE:
        result = entry.txn.get(Table.RESULTS, task.id)
        return result is None or result == cbor.dumps(body)
    row = history.find_report(entry.txn, task, fence, outcome)
    assert row is not None
    _what, _fence, attempt, _started, said_ms, _worker, _outcome, error, _times = row
    is_last = task.fence == fence and task.attempt + task.snoozes > 0  # and not retried by hand
    waited_ms = task.due_ms - said_ms if is_last and task.state is State.SCHEDULED else None
    if outcome == Outcome.SNOOZE:
        return waited_ms is None or error is not None or waited_ms == body
    if outcome != Outcome.FAIL:
        return True
    said, _permanent, retry_after_ms, *_unmet = body
    if (
        truncate_error(said) not in (error, truncate_error(unpack_error(error)))
        and truncate_error(unpack_error(said)) != error
    ):  # one of the two may have come by an older leader
        return False
    if not is_last or task.state is State.CANCELLED:
        return True
    if _final_reason(body) != (task.reason if task.reason in _WORKER_REASONS else Reason.NONE):
        return False
    if waited_ms is None:
        return True
    return (
        is_possible_backoff(entry, task, attempt, waited_ms) if retry_after_ms is None else waited_ms == retry_after_ms
    )


def _final_reason(body: list[Any]) -> Reason:
    """Why the worker wants no other attempt; NONE: it does not say so."""
    _error, permanent, _retry_after_ms, *unmet = body
    if not permanent:
        return Reason.NONE
    if not unmet:
        return Reason.PERMANENT
    return Reason.UNMET if unmet[0] else Reason.FUTILE


def _apply_outcome(entry: ApplyContext, task: Task, outcome: Outcome, body: Any, draw: int, place: int) -> None:
    if outcome is Outcome.COMPLETE:
        to_completed(entry, task, Event.COMPLETE, body)
    elif outcome is Outcome.FAIL:
        fail(
            entry, task, history.FAILED, outcome, truncate_error(body[0]), draw, place, final_reason=_final_reason(body), retry_after_ms=body[2]
        )  # fmt: skip
    elif outcome is Outcome.SNOOZE:
        _snooze(entry, task, body, draw, place)
    elif outcome is Outcome.FOLLOW and not task.is_cancelling:
        id, to = body
        why = delegation.validate(entry, task, id)
        if why is None:
            delegation.delegate(entry, task, id, to)
        else:
            fail(entry, task, history.FAILED, outcome, [*why, ""], draw, place, final_reason=Reason.PERMANENT)
    elif outcome is Outcome.WAIT and not task.is_cancelling:
        _suspend(entry, task, body, draw, place)
    else:
        if outcome is Outcome.WAIT:
            queue_child_cancellations(
                entry, task, Suspension(task.fence, b"", *body).children, limits.CANCEL_GRACE_MS_DEFAULT
            )
        release(entry, task, outcome)


def _suspend(entry: ApplyContext, task: Task, body: list[Any], draw: int, place: int) -> None:
    refused = suspend.validate(entry, task, body[0])
    if refused is not None:
        fail(entry, task, history.FAILED, Outcome.WAIT, refused, draw, place, final_reason=Reason.FUTILE)
    elif not body[2] and task.attempt >= task.attempts_max:
        fail(entry, task, history.FAILED, Outcome.WAIT, suspend.NO_PROGRESS_ERROR, draw, place)
    else:
        suspend.suspend_task(entry, task, body)


def release(entry: ApplyContext, task: Task, outcome: Outcome | None) -> None:
    """Given back: the attempt is not counted. Also how a session's close (outcome
    None) and the answer to a cancel end."""
    answers_cancel = outcome in (Outcome.CANCELLED, Outcome.WAIT) and task.is_cancelling
    history.record(entry, task, history.CANCELLED if answers_cancel else history.RELEASED, outcome, None)
    task.attempt -= 1
    if not answers_cancel:
        emit(entry, EventKind.RELEASED, task)
    if task.is_cancelling:
        to_final(entry, task, Event.RELEASE, State.CANCELLED)
    else:
        if entry.queue_settings.limited:
            queue_limits.refund_rate(entry, task.queue)
        if task.flags & t.LIMITED:
            key_limits.refund_rate(entry, task)
        to_pending(entry, task, Event.RELEASE, keeps_position=outcome is Outcome.UNSTARTED)


def _snooze(entry: ApplyContext, task: Task, delay_ms: int, draw: int, place: int) -> None:
    if task.snoozes >= limits.SNOOZES_MAX and not task.is_cancelling:
        error = ["TooManySnoozes", stored_text.TOO_MANY_SNOOZES.format(count=limits.SNOOZES_MAX), ""]
        fail(entry, task, history.FAILED, Outcome.SNOOZE, error, draw, place)
        return
    history.record(entry, task, history.SNOOZED, Outcome.SNOOZE, None)
    task.attempt -= 1
    emit(entry, EventKind.SNOOZED, task, delay_ms)
    if task.is_cancelling:
        to_final(entry, task, Event.SNOOZE, State.CANCELLED)
    else:
        task.snoozes += 1
        to_scheduled(entry, task, Event.SNOOZE, entry.time_ms + delay_ms)
