"""Relates overruns (``attempts/overruns.py``) to the tasks that they block, for workers and for ``tq explain``."""

from __future__ import annotations

from collections.abc import Iterator

from tq.model.enums import State
from tq.model.explain_facts import WireFacts
from tq.statemachine.attempts import overrun_record as record
from tq.statemachine.attempts.overrun_record import Overrun
from tq.statemachine.attempts.overruns import list_successors
from tq.statemachine.blockers.find import check_queue
from tq.statemachine.blockers.kinds import QueueSlotsFull
from tq.statemachine.duration_format import format_duration
from tq.statemachine.limits import key_limit_record, key_limits
from tq.statemachine.limits import key_limit_record as borrowed_keys
from tq.statemachine.limits.definitions import limit_id, read_definitions
from tq.statemachine.limits.named_limit import NEVER, read_named_limit
from tq.statemachine.queues import queue_settings
from tq.statemachine.schedules import crons
from tq.statemachine.stored_text import VisibilityCheck
from tq.statemachine.tasks import stopping_holders
from tq.statemachine.tasks.task import Task, read_task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def is_blocking(txn: ReadTxn, overrun: Overrun, now_ms: int) -> bool:
    """Return whether a task is waiting for something that an overrun holds, or a scheduled run was skipped for it."""
    return any(_check_resources(txn, overrun, now_ms))


def _check_resources(txn: ReadTxn, overrun: Overrun, now_ms: int) -> Iterator[bool]:
    for id in overrun.ids_of(record.ORDER_KEY):
        for first_id in filter(None, [key_limits.find_order_holder(txn, each) for each in borrowed_keys.both_ids(id)]):
            first = read_task(txn, first_id)
            # Behind a task that is in its backoff, the others wait for that task.
            yield first is not None and first.state is State.PENDING
    for id in overrun.ids_of(record.CONCURRENCY_KEY):
        limit = key_limit_record.read_limit(txn, id, queue_settings.read(txn, keys.unpack_queue(id)))
        yield limit.head_count > 0 and not limit.is_open(now_ms)
    for id in overrun.ids_of(record.NAMED_LIMIT):
        named = read_named_limit(txn, id, read_definitions(txn))
        yield named.waiting > 0 and named.opens_at_ms == NEVER
    for queue in map(keys.unpack_queue, overrun.ids_of(record.QUEUE)):
        is_full = isinstance(check_queue(txn, queue, queue_settings.read(txn, queue), now_ms), QueueSlotsFull)
        prefix = keys.ready_counts(queue)
        yield is_full and bool(txn.scan(Table.COUNTS, prefix, keys.prefix_end(prefix), 1))
    for id in list_successors(txn, overrun):
        task = read_task(txn, id)
        yield task is not None and task.is_awaiting_predecessor
    if overrun.schedule and (schedule := crons.find(txn, overrun.schedule)) is not None:
        yield schedule.skipped > overrun.skipped_runs


def explain_overrun(txn: ReadTxn, task: Task, now_ms: int, facts: WireFacts, is_visible: VisibilityCheck) -> str:
    """Return a clause about the overrun that blocks a task or belongs to it, or an empty string."""
    found = [record.find(txn, resource) for resource in [*_list_awaited(txn, task, facts), record.TASK + task.id]]
    overrun = next(filter(None, found), None)
    if overrun is None:
        return ""
    if is_visible is not None and not is_visible(overrun.id):
        return "; the handler of another task did not stop when its attempt ended, and keeps its keys and limits"
    owner = "an earlier attempt" if overrun.id == task.id else f"task {overrun.id.hex()}"
    return (
        f"; the handler {overrun.type!r} of {owner} is still running on worker {overrun.worker!r}, although its "
        f"attempt ended {format_duration(max(0, now_ms - overrun.ended_ms))} ago, and keeps its keys and limits until "
        "it returns or that worker restarts"
    )


def _list_awaited(txn: ReadTxn, task: Task, facts: WireFacts) -> list[bytes]:
    """Return the resources for which a task is waiting. ``facts`` already has the limit that blocks it."""
    if task.is_awaiting_predecessor:
        return stopping_holders.list_resources(txn, task)
    limit = facts.get("limit", {})
    match limit.get("name"), task.limits:
        case "concurrency", _:
            return [record.QUEUE + keys.queue_timer_id(task.queue)]
        case "named", _:
            return [record.NAMED_LIMIT + limit_id(limit["limit"], limit["key"])]
        case "order_key", ids if ids is not None:
            return [record.order_key(ids.order)]
        case "concurrency_key", ids if ids is not None:
            return [record.CONCURRENCY_KEY + ids.slots]
    return []
