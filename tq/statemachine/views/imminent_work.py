"""Finds out whether a worker can soon get a task although none is ready now, which keeps a burst worker running.

The entry that finishes a task does not contain all of its consequences. Later entries update its dependents, submit its
hook and start its compensations. A rate limit or a filling batch also holds tasks back that have no delay.

An empty claim followed by a fixed pause was rejected, because no pause is long enough on a busy cluster.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from tq import limits
from tq.model.enums import State
from tq.statemachine.blockers import kinds
from tq.statemachine.blockers.find import find_blockers
from tq.statemachine.commands import Timer
from tq.statemachine.limits.definitions import NAMED_MARK
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.views import queries
from tq.statemachine.workflows import inputs
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

LIMIT_WAIT_MS_MAX: Final = 60 * limits.SECOND_MS
"""A task behind a limit that stays closed for longer counts as delayed."""
TIMERS_MAX: Final = 2_000
HEADS_MAX: Final = 32
FOLLOW_UP_TIMERS: Final = (Timer.HOOK, Timer.UNDO, Timer.STEP_COPY, Timer.KEYS_SET, Timer.LIMIT_RESUMED)
"""The timers that can make a task ready in a queue that the timer does not identify."""


def has_imminent_work(txn: ReadTxn, queues: Collection[int], serves_lane: Callable[[int], bool], now_ms: int) -> bool:
    """Return whether a worker of these queues may get a task without a delay ending or anyone else acting."""
    if queries.has_workflow_work(txn) or queries.list_unfinished_jobs(txn):
        return True
    if any(_list_timers(txn, kind, now_ms, 1) for kind in FOLLOW_UP_TIMERS):
        return True
    due_ids = [id for kind in (Timer.DUE, Timer.WAKE) for id in _list_timers(txn, kind, now_ms, TIMERS_MAX)]
    if len(due_ids) >= TIMERS_MAX or any(task.queue in queues for task in _load(txn, due_ids)):
        return True
    until_ms = now_ms + LIMIT_WAIT_MS_MAX
    # A task that has paused a limit sleeps for that pause, instead of waiting in the limit's queue.
    sleeping_ids = [id for kind in (Timer.DUE, Timer.WAKE) for id in _list_timers(txn, kind, until_ms, TIMERS_MAX)]
    pausing = (task for task in _load(txn, sleeping_ids) if task.named and task.named.paused_limit)
    if any(task.queue in queues and serves_lane(inputs.queue_and_lane(txn, task)[1]) for task in pausing):
        return True
    return any(
        task.state is State.PENDING
        and serves_lane(inputs.queue_and_lane(txn, task)[1])
        and all(_ends_by(blocker, until_ms) for blocker in find_blockers(txn, task, now_ms, workers=None))
        for ids in _list_next_in_line(txn, queues, until_ms)
        for task in _load(txn, ids)
    )


def _list_timers(txn: ReadTxn, kind: Timer, until_ms: int, count_max: int) -> list[bytes]:
    return [key[keys.TIMER_ID] for key, _ in txn.scan(Table.TIMERS, *keys.timers_until(kind, until_ms), count_max)]


def _load(txn: ReadTxn, ids: list[bytes]) -> list[t.Task]:
    return [t.unpack(id, raw) for id, raw in txn.get_many(Table.TASKS, ids).items()]


def _list_next_in_line(txn: ReadTxn, queues: Collection[int], until_ms: int) -> Iterator[list[bytes]]:
    """Yield the IDs of the first tasks of each lane, and of each keyed limit that is checked again by ``until_ms``."""
    for queue in queues:
        for key, count in scan(txn, Table.COUNTS, keys.ready_counts(queue)):
            if keys.unpack_u64(count):
                _prefix, _queue, lane = keys.COUNT_READY.unpack(key)
                yield _read_ids(txn, Table.READY, keys.READY_PAIR.pack(queue, lane), 1)
    for limit in _list_timers(txn, Timer.KEY_LIMIT, until_ms, TIMERS_MAX):
        for prefix in map(keys.U32.pack, queues):
            if limit[0] == NAMED_MARK or limit[keys.LIMIT_ID_QUEUE] == prefix:
                yield _read_ids(txn, Table.KEYS, keys.limit_head(limit, prefix), HEADS_MAX)


def _read_ids(txn: ReadTxn, table: Table, prefix: bytes, count_max: int) -> list[bytes]:
    return [value[: limits.ID_BYTES] for _key, value in txn.scan(table, prefix, keys.prefix_end(prefix), count_max)]


def _ends_by(blocker: kinds.Blocker, until_ms: int) -> bool:
    if isinstance(blocker, kinds.QueueRateReached | kinds.KeyRateReached | kinds.LimitWait):
        return blocker.opens_ms is not None and blocker.opens_ms <= until_ms
    # Nothing blocks such a task, except a batch that is filling or a limit's timer that is about to fire.
    return isinstance(blocker, kinds.Queued | kinds.BehindSameKey)
