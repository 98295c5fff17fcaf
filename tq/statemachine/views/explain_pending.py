"""Describes the blockers of a pending task, as a sentence and as facts."""

from __future__ import annotations

from typing import Final, assert_never

from tq.auth.permissions import QueueScope
from tq.model.enums import Feature
from tq.model.explain_facts import LimitFacts, WireFacts
from tq.model.named_limits import LimitKind
from tq.statemachine.blockers import kinds
from tq.statemachine.blockers.find import find_base_lane, find_blockers, find_busy_limit
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.duration_format import format_duration
from tq.statemachine.queues.queue_settings import Pause
from tq.statemachine.tasks.task import Task
from tq.statemachine.workflows import inputs
from tq.store.txn import ReadTxn
from tq.util.quantities import pluralize

_FEATURE_DESCRIPTIONS: Final = {
    Feature.INPUTS: "receiving results from other tasks",
    Feature.STEPS: "resuming from stored steps",
    Feature.DURABLE: "replaying durable tasks",
    Feature.LIMITS: "named limits",
}


def explain_pending(
    txn: ReadTxn, task: Task, now_ms: int, workers: Workers | None, facts: WireFacts, scope: QueueScope
) -> str:
    """Return a sentence about the task's most important blocker, and add the details of all blockers to ``facts``."""
    blockers = find_blockers(txn, task, now_ms, workers)
    if workers is not None:
        facts["has_worker"] = not any(isinstance(blocker, kinds.WorkerBlocker) for blocker in blockers)
    # The most important blocker comes last, so that its facts replace those of the others.
    clauses = [_describe(blocker, now_ms, facts, scope) for blocker in reversed(blockers)]
    lane = find_base_lane(txn, inputs.queue_and_lane(txn, task)[1])
    if workers is not None and workers.is_reserved(facts["queue"], facts["type"], lane):
        return f"pending for a fallback worker, because the current code cannot run it: {clauses[-1]}"
    if not isinstance(first := blockers[0], (kinds.Queued, kinds.BehindSameKey)):
        return f"pending: {clauses[-1]}"
    if (busy := find_busy_limit(txn, task, first, now_ms)) is None:
        return f"pending: {clauses[-1]}{_describe_open_limits(task, scope)}"
    _describe(busy, now_ms, facts, scope)  # Only its facts apply, because the limit is open.
    return f"pending: {clauses[-1]}; {_name_limit(busy, scope)} is open now, but earlier tasks will use it up"


def describe_pause(queue: str, pause: Pause, now_ms: int) -> str:
    since = format_duration(max(0, now_ms - pause.since_ms))
    return f"queue {queue!r} was paused by {pause.by} {since} ago" + (f": {pause.reason}" if pause.reason else "")


def describe_limit_wait(wait: kinds.LimitWait, now_ms: int, facts: WireFacts, scope: QueueScope) -> str:
    if wait.name not in scope:  # A worker can add limits that the submitter could not use.
        return "waiting for a limit that this API key may not see"
    limit: LimitFacts[bytes] = {"name": "named", "limit": wait.name, "key": wait.key, "step": wait.step}
    limit["value"], limit["is_paused"] = None if wait.value is None else str(wait.value), wait.is_paused
    facts["limit"] = limit
    clauses = [f"{f'step {wait.step!r} is ' if wait.step else ''}waiting for limit {wait.name!r}"]
    if wait.key is not None:
        clauses.append(f" with key {wait.key!r}")
    if wait.is_paused:
        clauses.append(", which is paused")
    elif wait.value is not None and wait.value.kind is LimitKind.CONCURRENCY:
        clauses.append(f" ({_slots_in_use(wait.running, wait.value.units)})")
    elif wait.value is not None:
        clauses.append(f" ({wait.value.kind} of {wait.value})")
    if wait.opens_ms is not None:
        limit["opens_in_ms"] = max(0, wait.opens_ms - now_ms)
        clauses.append(f"; it reopens in {format_duration(limit['opens_in_ms'])}")
    if wait.is_outranked:
        clauses.append("; other tasks that need the limit come first")
    if wait.error and scope.is_unrestricted:  # The call may belong to any queue.
        clauses.append(f"; a call paused it after {wait.error}")
    return "".join(clauses)


def _name_limit(limit: kinds.BusyLimit, scope: QueueScope) -> str:
    match limit:
        case kinds.QueueSlotsFull(slots):
            return f"the queue's concurrency limit of {slots:,}"
        case kinds.QueueRateReached(rate):
            return f"the queue's rate limit of {rate}"
        case kinds.KeySlotsFull(key, slots):
            return f"the concurrency limit of {slots:,} for key {key!r}"
        case kinds.KeyRateReached(key, rate):
            return f"the rate limit of {rate} for key {key!r}"
        case kinds.LimitWait(name, limit_key):
            if name not in scope:
                return "a limit that this API key may not see"
            return f"limit {name!r}" + ("" if limit_key is None else f" with key {limit_key!r}")
    assert_never(limit)


def _describe_open_limits(task: Task, scope: QueueScope) -> str:
    """Return a clause about the named limits that a task needs. They are open, but earlier tasks can close them."""
    named = task.named
    if named is None or not (visible := [repr(use.name) for use in named.needs if use.name in scope]):
        return ""
    names = " and ".join(visible)
    needed = f"limit {names}, which is" if len(visible) == 1 else f"limits {names}, which are"
    return f"; {f'resuming at step {named.step!r}' if named.step else 'it'} needs a free worker and {needed} open now"


def _describe(blocker: kinds.Blocker, now_ms: int, facts: WireFacts, scope: QueueScope) -> str:
    if isinstance(blocker, kinds.QueueBlocker):
        return _describe_queue(blocker, now_ms, facts)
    if isinstance(blocker, kinds.WorkerBlocker):
        return _describe_workers(blocker, facts, scope)
    if isinstance(blocker, kinds.KeyBlocker):
        return _describe_key(blocker, now_ms, facts)
    if isinstance(blocker, kinds.LimitWait):
        return describe_limit_wait(blocker, now_ms, facts, scope)
    if isinstance(blocker, kinds.BatchFilling):
        return _describe_batch(blocker, now_ms, facts)
    return _describe_position(blocker, facts)


def _describe_batch(batch: kinds.BatchFilling, now_ms: int, facts: WireFacts) -> str:
    opens_in_ms = batch.ready_ms - now_ms
    facts["limit"] = {"name": "batch", "value": batch.count, "most": batch.size, "opens_in_ms": opens_in_ms}
    return (
        f"waiting for its batch to fill ({batch.count:,} of {pluralize(batch.size, 'item')}); the batch is ready in "
        f"{format_duration(opens_in_ms)} at the latest"
    )


def _describe_queue(blocker: kinds.QueueBlocker, now_ms: int, facts: WireFacts) -> str:
    queue = facts["queue"]
    match blocker:
        case kinds.QueuePaused(pause):
            return describe_pause(queue, pause, now_ms)
        case kinds.QueueSlotsFull(slots, running):
            facts["limit"] = {"name": "concurrency", "value": slots, "running": running}
            return f"concurrency limit reached for queue {queue!r}: {_slots_in_use(running, slots)}"
        case kinds.QueueRateReached(rate, opens_ms):
            opens_in_ms = max(0, opens_ms - now_ms)
            facts["limit"] = {"name": "rate", "value": str(rate), "opens_in_ms": opens_in_ms}
            return f"rate limit of {rate} reached for queue {queue!r}; {_next_start(opens_in_ms)}"
    assert_never(blocker)


def _describe_workers(blocker: kinds.WorkerBlocker, facts: WireFacts, scope: QueueScope) -> str:
    queue, type_ = facts["queue"], facts["type"]
    match blocker:
        case kinds.NoWorker(declared_queue):
            clause = f"no connected worker runs type {type_!r} from queue {queue!r}"
            if declared_queue is None or declared_queue not in scope:
                return clause
            facts["declared_queue"] = declared_queue
            return f"{clause}; its code declares queue {declared_queue!r}"
        case kinds.WorkersOutdated(features):
            missing = " and ".join([_FEATURE_DESCRIPTIONS[feature] for feature in features])
            return f"no connected worker for type {type_!r} supports {missing}; upgrade tq on a worker"
        case kinds.WorkersDraining(names):
            facts["draining_workers"] = names
            return (
                f"every worker that can run type {type_!r} from queue {queue!r} is draining (shutting down) and takes "
                f"no new tasks: {', '.join(names)}"
            )
    assert_never(blocker)


def _describe_key(blocker: kinds.KeyBlocker, now_ms: int, facts: WireFacts) -> str:
    match blocker:
        case kinds.OrderKeyHeld(key, holder, state):
            facts["limit"] = {"name": "order_key", "value": key, "held_by": [holder]}
            if state is None:
                return f"blocked by order key {key!r}"
            return f"blocked by order key {key!r} until task {holder.hex()} finishes (it is {state.name.lower()})"
        case kinds.KeySlotsFull(key, slots, running, holders):
            facts["limit"] = {
                "name": "concurrency_key",
                "value": key,
                "most": slots,
                "running": running,
                "held_by": holders,
            }
            example = f" (for example by task {holders[0].hex()})" if holders else ""
            return f"concurrency limit reached for key {key!r}: {_slots_in_use(running, slots)}{example}"
        case kinds.KeyRateReached(key, rate, opens_ms):
            opens_in_ms = max(0, opens_ms - now_ms)
            facts["limit"] = {"name": "rate_key", "value": key, "rate": str(rate), "opens_in_ms": opens_in_ms}
            return f"rate limit of {rate} reached for key {key!r}; {_next_start(opens_in_ms)}"
        case kinds.BehindSameKey():
            return "queued behind other tasks that need a limit with the same key"
    assert_never(blocker)


def _describe_position(queued: kinds.Queued, facts: WireFacts) -> str:
    facts["ahead"], facts["ahead_is_more"] = queued.ahead, queued.is_more
    lane = f"of type {facts['type']!r} in queue {facts['queue']!r}"
    if not queued.ahead:
        return f"the next task {lane}"
    return f"queued behind {'more than ' if queued.is_more else ''}{pluralize(queued.ahead, 'task')} {lane}"


def _slots_in_use(running: int, slots: int) -> str:
    return f"{running:,} of {pluralize(slots, 'slot')} in use"


def _next_start(opens_in_ms: int) -> str:
    return f"the next task can start in {format_duration(opens_in_ms)}"
