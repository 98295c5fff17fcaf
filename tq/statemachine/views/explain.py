"""EXPLAIN: why a task is where it is, in one sentence, with the facts behind it.

The sentence is for people: it has their words (``expires_in``, the deadline) and lengths of time as one says them.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any, Final

from tq import limits
from tq.errors import NOT_AGAIN
from tq.model.enums import ENDS, QUESTION_HEADERS, Feature, Reason, State
from tq.model.task_spec import ON_NAMES, parse
from tq.statemachine.attempts import history
from tq.statemachine.attempts.feature_queues import lines_of, needs
from tq.statemachine.durable import step_log, suspension_record
from tq.statemachine.limits import key_limits, queue_limits
from tq.statemachine.queues import queue_settings
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.cancel import missing
from tq.statemachine.tasks.task import Task
from tq.statemachine.views import explain_undo
from tq.statemachine.views.group_view import explain_group
from tq.statemachine.views.task_view import PART_HISTORY, names_of, show
from tq.statemachine.workflows import dependency_edges, group, inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

AHEAD_MAX: Final = 10_000  # counted; more is said to be more
WAITS_SHOWN: Final = 10
ROWS_MANY: Final = limits.MEMORY_ROWS_MAX * 4 // 5
_ON: Final = ("success", "failure", "end")
IsSeen = Callable[[bytes], bool] | None
_NEEDS: Final = {Feature.INPUTS: "takes results of other tasks", Feature.STEPS: "goes on after steps that it has done"}
STRANGER: Final = "a task that this key may not see"


def explain(
    txn: ReadTxn,
    id: bytes,
    now_ms: int,
    workers: Container[tuple[str, ...]] | None,
    is_seen: IsSeen = None,
) -> tuple[str, dict[str, Any]]:
    """``(sentence, facts)``: facts are the task's fields with its history, and what its state adds.

    Args:
        now_ms: log time.
        workers: (queue, type) of all open sessions, and (queue, type, feature), asked only of a pending task; None:
            nothing is said of them.
        is_seen: which other tasks and groups may be named; None: all of them.

    Raises NotFound.
    """
    raw = txn.get(Table.TASKS, id)
    if raw is None:
        found = group.read(txn, id)
        if found is None:
            raise missing(txn, id)
        return explain_group(txn, found, now_ms, is_seen)
    task = t.unpack(id, raw)
    facts = show(txn, task, PART_HISTORY, limits.LIST_PAYLOAD_BYTES_MAX)
    state = task.state
    if state is State.WAITING:
        why = _waiting(txn, task, now_ms, facts, is_seen)
    elif state is State.SCHEDULED:
        why = _scheduled(txn, task, now_ms, facts)
    elif state is State.PENDING:
        why = _pending(txn, task, now_ms, workers, facts)
    elif state is State.RUNNING:
        why = _running(task, now_ms)
    else:
        why = _ended(txn, task, facts, is_seen, _undone(txn, task, now_ms, facts, is_seen))
    if state in queue_settings.LENGTH_STATES:
        why = _with_queue(txn, task, now_ms, why, facts)
    if state not in ENDS and (rows := step_log.count(txn, task)) >= ROWS_MANY:
        why += (
            f"; it remembers {rows:,} steps, waits and submits, and fails at {limits.MEMORY_ROWS_MAX:,}: a loop without "
            "end should go on in a new task"
        )
    return why, facts


def _undone(txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any], is_seen: IsSeen) -> str:
    known = step_log.head(txn, task)
    if known.is_taken:
        facts["is_undone"], facts["run_again_by"] = True, known.heir
        return f"; task {known.heir.hex()} ran it again, and has taken over what it did"
    if known.is_undone:
        return explain_undo.begun(txn, task, known, facts, is_named=is_seen is None)
    if known.undo_ms:
        return f"; what it did is undone in {_duration(max(0, known.undo_ms - now_ms))}, unless it is retried"
    return ""


def _waiting(txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any], is_seen: IsSeen) -> str:
    if task.reason == Reason.UNANSWERED:
        return f"waiting for an answer, for {_duration(max(0, now_ms - task.created))} now"
    until_ms = suspension_record.until_ms(txn, task)
    if until_ms is None:
        return _waiting_for(txn, task, now_ms, facts, is_seen)
    left = _duration(max(0, until_ms - now_ms))
    if not dependency_edges.undecided(txn, task):
        return f"waiting: its function sleeps for another {left}"
    return f"{_waiting_for(txn, task, now_ms, facts, is_seen)}; it goes on in {left} in any case"


def _waiting_for(txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any], is_seen: IsSeen) -> str:
    undecided = dependency_edges.undecided(txn, task)
    states = [(parent, on, dependency_edges.fate(txn, parent)[0]) for parent, on in undecided]
    live = [(parent, on, state) for parent, on, state in states if state is not None and state not in ENDS]
    if is_seen is not None and live and not (live := [edge for edge in live if is_seen(edge[0])]):
        return f"waiting for {STRANGER}"
    facts["waits_for"] = [[parent, ON_NAMES[on], state.name.lower()] for parent, on, state in live[:WAITS_SHOWN]]
    if not live:
        ahead = facts["ahead"] = dependency_edges.ahead(txn, task, AHEAD_MAX)
        return f"waiting: all that it depends on has ended; {ahead or 0} are told so before it"
    parent, on, state = live[0]
    others = f", and for {len(live) - 1} more" if len(live) > 1 else ""
    asked = txn.get(Table.TASKS, parent)
    if asked is not None and t.reason_of(asked) == Reason.UNANSWERED:
        promise = t.unpack(parent, asked)
        queue, type_ = names_of(txn, promise)
        since = _duration(max(0, now_ms - promise.created))
        facts["question"] = parent
        return f"waiting for the answer to {type_!r} in queue {queue!r}, for {since} now: task {parent.hex()}{others}"
    return f"waiting for the {_ON[on]} of {_named(txn, parent)}, which is {state.name.lower()}{others}"


def _named(txn: ReadTxn, id: bytes) -> str:
    return f"{'task' if group.read(txn, id) is None else 'group'} {id.hex()}"


def _skipped(txn: ReadTxn, task: Task, facts: dict[str, Any], is_seen: IsSeen) -> str:
    cause = dependency_edges.cause_of(txn, task.id)
    if cause is None:
        return "skipped"
    parent, on, state = cause
    if is_seen is not None and not is_seen(parent):
        return f"skipped: it depends on {STRANGER}"
    facts["skipped_by"] = [parent, ON_NAMES[on], state.name.lower()]
    needs = f"it depends on the {_ON[on]} of {_named(txn, parent)}, which is {state.name.lower()}"
    if task.reason == Reason.UNNEEDED:
        return f"skipped, as it is not needed: {needs}"
    return f"skipped: {needs}; a retry of that one takes it along"


def _scheduled(txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any]) -> str:
    facts["due_in_ms"] = max(0, task.due - now_ms)
    rows = [row for row in history.rows(txn, task) if row[0] != history.STALE]
    because = {
        history.FAILED: f"attempt {task.attempt} of {task.attempts_max} failed and the next one waits",
        history.TIMED_OUT: f"attempt {task.attempt} of {task.attempts_max} timed out and the next one waits",
        history.SNOOZED: "its worker put it off, as its handler asked, or for a worker with another version of the code",
    }
    what = because.get(rows[-1][0]) if rows else None
    due = f"due in {_duration(facts['due_in_ms'])}" if facts["due_in_ms"] else "due now"
    return f"scheduled: {what or 'it was asked to start later'}; {due}"


def _pending(
    txn: ReadTxn, task: Task, now_ms: int, workers: Container[tuple[str, ...]] | None, facts: dict[str, Any]
) -> str:
    pair = names_of(txn, task)
    if workers is not None:
        needed = needs(inputs.line_of(txn, task)[1])
        is_served = pair in workers
        has_worker = facts["has_worker"] = (*pair, *needed) in workers if needed else is_served
        if not has_worker and is_served:
            what = " and ".join([_NEEDS[feature] for feature in needed])
            return f"pending: it {what}, which no connected worker for type {pair[1]!r} can do: upgrade one"
        if not has_worker:
            return f"pending: no worker is connected that runs type {pair[1]!r} from queue {pair[0]!r}"
    if task.flags & t.LIMITED and task.grace != key_limits.READY:
        return f"pending: {_behind_keys(txn, task, now_ms, facts)}"
    place = keys.READY_PLACE.pack(255 - task.priority, task.ready_index, task.ready_ordinal)
    lines = [keys.READY_PAIR.pack(task.queue, number) for number in lines_of(task.type)]
    ahead = sum([len(txn.scan(Table.READY, line, line + place, AHEAD_MAX + 1)) for line in lines])
    facts["ahead"] = min(ahead, AHEAD_MAX)
    facts["ahead_is_more"] = ahead > AHEAD_MAX
    if not ahead:
        return f"pending: first in line of type {pair[1]!r} in queue {pair[0]!r}"
    many = f"more than {AHEAD_MAX}" if ahead > AHEAD_MAX else str(ahead)
    return f"pending: in line behind {many} of type {pair[1]!r} in queue {pair[0]!r}"


def _with_queue(txn: ReadTxn, task: Task, now_ms: int, why: str, facts: dict[str, Any]) -> str:
    """What was decided for the task's queue, as far as it is felt."""
    settings = queue_settings.of_queue(txn, task.queue)
    queue = facts["queue"]
    pause = settings.pause
    if pause is not None:
        facts["paused"] = settings.shown()["paused"]
        since = _duration(max(0, now_ms - pause.since_ms))
        paused = f"queue {queue!r} is paused by {pause.by}, for {since} now" + (
            f": {pause.reason}" if pause.reason else ""
        )
        why = f"pending: {paused}" if task.state is State.PENDING else f"{why}; {paused}"
    elif task.state is State.PENDING and (held_up := _held_up(txn, task, settings, now_ms, facts)):
        why = f"pending: {held_up}"
    if settings.max_length is not None:
        length = sum(keys.unpack_u64(txn.get(Table.COUNTS, key)) for key in queue_settings.length_keys(task.queue))
        facts["queue_length"], facts["queue_max_length"] = length, settings.max_length
        if length >= settings.max_length:
            why += f"; queue {queue!r} is full, {length} of {settings.max_length}: it takes no more tasks"
    return why


def _behind_keys(txn: ReadTxn, task: Task, now_ms: int, facts: dict[str, Any]) -> str:
    """Which limit of its own holds it up, who has it, and when it opens."""
    own, spec = task.limits, parse(txn.get(Table.SPECS, task.id) or b"")
    assert own is not None, f"task {task.id.hex()} has lost its limits"
    if task.grace == key_limits.ORDERED:
        holder = key_limits.first_in_order(txn, own.order)
        assert holder is not None, f"task {task.id.hex()} waits for nobody"
        state = t.state_of(txn.get(Table.TASKS, holder) or b"").name.lower()
        facts["limit"] = {"name": "order_key", "value": spec.order_key, "held_by": [holder]}
        return f"order key {spec.order_key!r}: it waits for the end of task {holder.hex()}, which is {state}"
    settings = queue_settings.of_queue(txn, task.queue)
    for id in own.counted:
        limit = key_limits.limit_of(txn, id, settings)
        if limit.is_open(now_ms):
            continue
        if id == own.slots:
            most = limit.slots
            held_by = key_limits.holders(txn, id, WAITS_SHOWN)
            key, _ = spec.concurrency_key or ("", 0)
            facts["limit"] = {
                "name": "concurrency_key",
                "value": key,
                "most": most,
                "running": limit.running,
                "held_by": held_by,
            }
            which = f", such as task {held_by[0].hex()}" if held_by else ""
            return f"concurrency key {key!r}: {limit.running} of at most {most} run{which}; the end of one makes room"
        rate = limit.starts
        assert rate is not None, "a limit without a rate is closed"
        opens_in_ms = max(0, rate.opens_ms(limit.moment_ns) - now_ms)
        key, _ = spec.rate_key or ("", "")
        facts["limit"] = {"name": "rate_key", "value": key, "rate": str(rate), "opens_in_ms": opens_in_ms}
        return f"rate key {key!r}: at most {rate} start; the next one may start in {_duration(opens_in_ms)}"
    return "in line behind others with the same keys"


def _held_up(
    txn: ReadTxn, task: Task, settings: queue_settings.QueueSettings, now_ms: int, facts: dict[str, Any]
) -> str | None:
    """By the limits of its queue."""
    queue = facts["queue"]
    if settings.concurrency is not None:
        running = sum(keys.unpack_u64(txn.get(Table.COUNTS, key)) for key in queue_limits.running_keys(task.queue))
        if running >= settings.concurrency:
            facts["limit"] = {"name": "concurrency", "value": settings.concurrency, "running": running}
            return (
                f"queue {queue!r} runs {running} of at most {settings.concurrency} at once; the end of one makes room"
            )
    if settings.rate is not None:
        moment_ns = queue_limits.moment_ns(txn, task.queue)
        if not settings.rate.free(moment_ns, now_ms):
            opens_in_ms = max(0, settings.rate.opens_ms(moment_ns) - now_ms)
            facts["limit"] = {"name": "rate", "value": str(settings.rate), "opens_in_ms": opens_in_ms}
            return f"queue {queue!r} starts at most {settings.rate}; the next one may start in {_duration(opens_in_ms)}"
    return None


def _running(task: Task, now_ms: int) -> str:
    since = _duration(max(0, now_ms - task.started))
    where = f"running on {task.worker} for {since} (attempt {task.attempt} of {task.attempts_max})"
    if task.is_cancelling:
        return f"{where}; a cancel was asked for, its grace ends in {_duration(max(0, task.grace - now_ms))}"
    return where


def _why_not_again(error: list[str] | None) -> str:
    """As its worker knew it."""
    last = error[2].rstrip().rpartition("\n")[2] if error else ""
    return f": {last.removeprefix(NOT_AGAIN)}" if last.startswith(NOT_AGAIN) else ""


def _ended(txn: ReadTxn, task: Task, facts: dict[str, Any], is_seen: IsSeen, undone: str) -> str:
    error = next((row["error"] for row in reversed(facts["history"]) if row["error"]), None)
    last = undone + (f"; last error: {': '.join(part for part in (error[0], error[1][:200]) if part)}" if error else "")
    if task.state is State.COMPLETED and not task.fence:
        return f"completed: answered by {task.worker}"
    if task.state is State.COMPLETED:
        return f"completed by {task.worker} in attempt {task.attempt}"
    if task.state is State.DEAD:
        because = {
            Reason.ATTEMPTS: "its only attempt failed"
            if task.attempts_max == 1
            else f"all {task.attempts_max} attempts failed",
            Reason.PERMANENT: f"attempt {task.attempt} failed, and no other one is made{_why_not_again(error)}"
            if task.fence
            else "there will be no answer",
            Reason.FUTILE: f"attempt {task.attempt} failed, and another one would fail in the same way",
            Reason.POISON: f"its worker was lost {'once' if task.crashes == 1 else f'{task.crashes} times'} while it ran",
            Reason.UNMET: "a task that its function waited for did not complete",
            Reason.DEADLINE: f"its deadline passed {_when(task, facts, history.DEADLINE)}",
        }
        return f"dead: {because[Reason(task.reason)]}{last}"
    if task.state is State.EXPIRED and not QUESTION_HEADERS.isdisjoint(dict(facts["headers"])):
        return "expired: nobody had answered it when its time for that, expires_in, was over"
    if task.state is State.EXPIRED:
        return f"expired: no worker had started it when its time for that, expires_in, was over{last}"
    if task.state is State.SKIPPED:
        return _skipped(txn, task, facts, is_seen)
    if task.reason == Reason.REPLACED:
        return f"cancelled: task {debounce.heir(txn, task.id).hex()} took its place"
    if task.state is State.CANCELLED:
        return f"cancelled {_when(task, facts, history.CANCELLED)}{last}"
    return f"{task.state.name.lower()}{last}"


def _when(task: Task, facts: dict[str, Any], outcome: str) -> str:
    """Of an end that can come at any time. outcome: of the attempt that ran then, if one did."""
    for row in facts["history"]:
        if row["outcome"] == outcome and row["ended_ms"] == task.ended:
            return f"while attempt {row['attempt']} of {task.attempts_max} ran on {row['worker']}"
    if task.attempt:
        return f"after {task.attempt} of {task.attempts_max} attempts"
    return "before it was started"


UNITS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"))


def _duration(ms: int) -> str:
    """The two largest units: ``3 d 4 h``, ``2 min 30 s``, ``1.5 s``, ``20 ms``."""
    if ms < 1_000:
        return f"{ms} ms"
    if ms < 10_000:
        return f"{ms / 1000:.1f}".removesuffix(".0") + " s"
    at = next(at for at, (size, _name) in enumerate(UNITS) if ms >= size)
    parts = []
    for size, name in UNITS[at : at + 2]:
        count, ms = divmod(ms, size)
        if count:
            parts.append(f"{count} {name}")
    return " ".join(parts)
