"""The clauses about what keeps a task from starting: its blockers (``blockers/``), its queue and overruns."""

from collections.abc import Iterator
from itertools import islice
from typing import assert_never

from tq.auth.permissions import QueueScope
from tq.model.enums import Feature, State
from tq.model.explain_facts import Clause, LimitFacts, clause
from tq.model.named_limits import LimitKind
from tq.statemachine.attempts import overrun_record
from tq.statemachine.blockers import kinds
from tq.statemachine.blockers.find import find_base_lane, find_blockers, find_busy_limit
from tq.statemachine.blockers.workers import find_same_function
from tq.statemachine.explanation.inquiry import LISTED_MAX, Inquiry
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.queues import queue_settings
from tq.statemachine.queues.queue_settings import Pause
from tq.statemachine.tasks import stopping_holders
from tq.statemachine.tasks.task import Task
from tq.statemachine.views.limit_views import list_slot_holders
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table


def check_pending(inquiry: Inquiry, task: Task) -> Iterator[Clause]:
    """Yield the clauses about the task's most important blocker, and add the details of all blockers to the facts."""
    txn, facts, workers, scope = inquiry.txn, inquiry.facts, inquiry.workers, inquiry.scope
    blockers = find_blockers(txn, task, inquiry.now_ms, workers)
    if workers is not None:
        facts["has_worker"] = not any(isinstance(blocker, kinds.WorkerBlocker) for blocker in blockers)
    # The most important blocker comes last, so that its facts replace those of the others.
    *_, (cause, *details) = [list(_check_blocker(inquiry, blocker)) for blocker in reversed(blockers)]
    lane = find_base_lane(txn, inputs.queue_and_lane(txn, task)[1])
    is_reserved = workers is not None and workers.is_reserved(facts["queue"], facts["type"], lane)
    yield clause("pending.for_fallback" if is_reserved else "pending", cause=cause)
    yield from details
    if not is_reserved and isinstance(first := blockers[0], (kinds.Queued, kinds.BehindSameKey)):
        if (busy := find_busy_limit(txn, task, first, inquiry.now_ms)) is not None:
            list(_check_blocker(inquiry, busy))  # Only its facts apply, because the limit is open.
            yield clause("limit.nearly_used", limit=_name_limit(busy, scope))
        elif task.named is not None and (names := [use.name for use in task.named.needs if use.name in scope]):
            yield clause("limit.open", step=task.named.step, names=names, is_one=len(names) == 1)
    may_be_misnamed = facts.get("has_worker") is False and scope.is_unrestricted
    if may_be_misnamed and (name := find_same_function(txn, facts["queue"], facts["type"])):
        yield clause("similar_type", type=name)


def check_limit_wait(inquiry: Inquiry, wait: kinds.LimitWait) -> Iterator[Clause]:
    if wait.name not in inquiry.scope:  # A worker can add limits that the submitter could not use.
        yield clause("limit.hidden_wait")
        return
    limit: LimitFacts[bytes] = {"name": "named", "limit": wait.name, "key": wait.key, "step": wait.step}
    limit["value"], limit["is_paused"] = None if wait.value is None else str(wait.value), wait.is_paused
    inquiry.facts["limit"] = limit
    status = None
    if wait.is_paused:
        status = clause("limit.paused")
    elif wait.value is not None and wait.value.kind is LimitKind.CONCURRENCY:
        status = clause("limit.slots", slots=clause("slots", used=wait.running, total=wait.value.units))
    elif wait.value is not None:
        status = clause("limit.value", kind=wait.value.kind, value=wait.value)
    yield clause("limit.wait", step=wait.step, limit=_name_limit(wait, inquiry.scope), status=status)
    if wait.opens_ms is not None:
        limit["opens_in_ms"] = inquiry.ms_until(wait.opens_ms)
        yield clause("limit.reopens", left=limit["opens_in_ms"])
    if wait.is_outranked:
        yield clause("limit.outranked")
    if wait.error and inquiry.scope.is_unrestricted:  # The call may belong to any queue.
        yield clause("limit.error", error=wait.error)


def check_queue(inquiry: Inquiry, task: Task) -> Iterator[Clause]:
    """Yield the queue's pause and length where they affect the task."""
    txn, facts = inquiry.txn, inquiry.facts
    settings = queue_settings.read(txn, task.queue)
    if settings.pause is not None:
        facts["paused"] = settings.to_view()["paused"]
        if task.state is not State.PENDING:  # A pending task's first clause is already about the pause.
            yield _check_pause(inquiry, settings.pause)
    if settings.max_length is not None:
        length = sum(keys.unpack_u64(txn.get(Table.COUNTS, key)) for key in queue_settings.length_keys(task.queue))
        facts["queue_length"], facts["queue_max_length"] = length, settings.max_length
        if length >= settings.max_length:
            yield clause("queue.full", queue=facts["queue"], length=length, most=settings.max_length)


def check_slot_holders(inquiry: Inquiry) -> Clause | None:
    """Return a task that occupies the named limit in the facts."""
    limit = inquiry.facts.get("limit", {})
    if limit.get("name") != "named" or "opens_in_ms" in limit:
        return None
    holders = filter(inquiry.may_see, list_slot_holders(inquiry.txn, limit["limit"], limit["key"]))
    limit["held_by"] = list(islice(holders, LISTED_MAX))
    return clause("limit.holder", id=limit["held_by"][0]) if limit["held_by"] else None


def check_overrun(inquiry: Inquiry, task: Task) -> Clause | None:
    """Return the overrun (``attempts/overruns.py``) that blocks a task or belongs to it."""
    resources = [*_list_awaited(inquiry, task), overrun_record.TASK + task.id]
    overrun = next(filter(None, [overrun_record.find(inquiry.txn, resource) for resource in resources]), None)
    if overrun is None:
        return None
    if not inquiry.may_see(overrun.id):
        return clause("overrun.hidden")
    other = None if overrun.id == task.id else overrun.id
    return clause("overrun", type=overrun.type, id=other, worker=overrun.worker, age=inquiry.ms_since(overrun.ended_ms))


def _list_awaited(inquiry: Inquiry, task: Task) -> list[bytes]:
    """Return the resources for which a task is waiting. The facts already have the limit that blocks it."""
    if task.is_awaiting_predecessor:
        return stopping_holders.list_resources(inquiry.txn, task)
    limit = inquiry.facts.get("limit", {})
    match limit.get("name"), task.limits:
        case "concurrency", _:
            return [overrun_record.QUEUE + keys.queue_timer_id(task.queue)]
        case "named", _:
            return [overrun_record.NAMED_LIMIT + limit_id(limit["limit"], limit["key"])]
        case "order_key", ids if ids is not None:
            return [overrun_record.order_key(ids.order)]
        case "concurrency_key", ids if ids is not None:
            return [overrun_record.CONCURRENCY_KEY + ids.slots]
    return []


def _check_pause(inquiry: Inquiry, pause: Pause) -> Clause:
    age_ms = inquiry.ms_since(pause.since_ms)
    return clause("queue.paused", queue=inquiry.facts["queue"], by=pause.by, age=age_ms, reason=pause.reason)


def _name_limit(limit: kinds.BusyLimit, scope: QueueScope) -> Clause:
    match limit:
        case kinds.QueueSlotsFull(slots):
            return clause("name.queue_slots", slots=slots)
        case kinds.QueueRateReached(rate):
            return clause("name.queue_rate", rate=rate)
        case kinds.KeySlotsFull(key, slots):
            return clause("name.key_slots", key=key, slots=slots)
        case kinds.KeyRateReached(key, rate):
            return clause("name.key_rate", key=key, rate=rate)
        case kinds.LimitWait(name, limit_key):
            return clause("name.limit", name=name, key=limit_key) if name in scope else clause("name.hidden_limit")
    assert_never(limit)


def _check_blocker(inquiry: Inquiry, blocker: kinds.Blocker) -> Iterator[Clause]:
    if isinstance(blocker, kinds.QueueBlocker):
        yield _check_queue_blocker(inquiry, blocker)
    elif isinstance(blocker, kinds.WorkerBlocker):
        yield from _check_workers(inquiry, blocker)
    elif isinstance(blocker, kinds.KeyBlocker):
        yield _check_key(inquiry, blocker)
    elif isinstance(blocker, kinds.LimitWait):
        yield from check_limit_wait(inquiry, blocker)
    elif isinstance(blocker, kinds.BatchFilling):
        left_ms = blocker.ready_ms - inquiry.now_ms
        inquiry.facts["limit"] = {"name": "batch", "value": blocker.count, "most": blocker.size, "opens_in_ms": left_ms}
        yield clause("batch_filling", count=blocker.count, size=blocker.size, left=left_ms)
    else:
        facts = inquiry.facts
        facts["ahead"], facts["ahead_is_more"] = blocker.ahead, blocker.is_more
        lane = clause("lane", type=facts["type"], queue=facts["queue"])
        yield clause("queued" if blocker.ahead else "next", ahead=blocker.ahead, is_more=blocker.is_more, lane=lane)


def _check_queue_blocker(inquiry: Inquiry, blocker: kinds.QueueBlocker) -> Clause:
    facts = inquiry.facts
    match blocker:
        case kinds.QueuePaused(pause):
            return _check_pause(inquiry, pause)
        case kinds.QueueSlotsFull(slots, running):
            facts["limit"] = {"name": "concurrency", "value": slots, "running": running}
            return clause("queue.slots_full", queue=facts["queue"], slots=clause("slots", used=running, total=slots))
        case kinds.QueueRateReached(rate, opens_ms):
            facts["limit"] = {"name": "rate", "value": str(rate), "opens_in_ms": inquiry.ms_until(opens_ms)}
            return clause("queue.rate_reached", queue=facts["queue"], rate=rate, left=inquiry.ms_until(opens_ms))
    assert_never(blocker)


def _check_workers(inquiry: Inquiry, blocker: kinds.WorkerBlocker) -> Iterator[Clause]:
    facts = inquiry.facts
    match blocker:
        case kinds.NoWorker(declared_queue):
            yield clause("no_worker", type=facts["type"], queue=facts["queue"])
            if declared_queue is not None and declared_queue in inquiry.scope:
                facts["declared_queue"] = declared_queue
                yield clause("declared_queue", queue=declared_queue)
        case kinds.WorkersOutdated(features):
            yield clause("workers_outdated", type=facts["type"], features=list(map(_name_feature, features)))
        case kinds.WorkersDraining(names):
            facts["draining_workers"] = names
            yield clause("workers_draining", type=facts["type"], queue=facts["queue"], names=names)
        case _:
            assert_never(blocker)


def _name_feature(feature: Feature) -> Clause:
    return {
        Feature.INPUTS: clause("feature.inputs"),
        Feature.STEPS: clause("feature.steps"),
        Feature.DURABLE: clause("feature.durable"),
        Feature.LIMITS: clause("feature.limits"),
    }[feature]


def _check_key(inquiry: Inquiry, blocker: kinds.KeyBlocker) -> Clause:
    facts = inquiry.facts
    match blocker:
        case kinds.OrderKeyHeld(key, holder, state):
            facts["limit"] = {"name": "order_key", "value": key, "held_by": [holder]}
            return clause("key.order", key=key, id=holder, state=None if state is None else state.name.lower())
        case kinds.KeySlotsFull(key, slots, running, holders):
            facts["limit"] = {
                "name": "concurrency_key",
                "value": key,
                "most": slots,
                "running": running,
                "held_by": holders,
            }
            example = holders[0] if holders else None
            return clause("key.slots_full", key=key, slots=clause("slots", used=running, total=slots), id=example)
        case kinds.KeyRateReached(key, rate, opens_ms):
            left_ms = inquiry.ms_until(opens_ms)
            facts["limit"] = {"name": "rate_key", "value": key, "rate": str(rate), "opens_in_ms": left_ms}
            return clause("key.rate_reached", key=key, rate=rate, left=left_ms)
        case kinds.BehindSameKey():
            return clause("key.behind")
    assert_never(blocker)
