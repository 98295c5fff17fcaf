"""Enforces a queue's ``concurrency`` and ``rate`` settings.

A claim treats a queue at its limit like a paused queue. The tasks stay in READY and none is read, so a claim's cost
does not depend on how many are waiting. Concurrency uses the count of running tasks in COUNTS, which every state change
updates, so no slot can be lost. A rate limit's state is one timestamp per queue (``tq/model/rates.py``). Each grant
advances it, and releasing a task refunds the start.

Waiting claims are woken when an entry increases a queue's capacity, because a task finished or was released or a
setting changed. Capacity that returns with time is signalled by a QUEUE_LIMIT timer, which exists only while a rate
limit blocks tasks. Workers therefore never poll, and no entries are written while a limit is reached.

Each rate-limited queue has one row in KEYS: the rate limiter's state (u64, ns), then the time of its timer (u64, ms),
which is 0 if there is none.
"""

from tq.model.rates import Rate
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import Timer
from tq.statemachine.limits.queue_capacity import RATE_ROW, read_rate_state, running_keys
from tq.statemachine.limits.strict_rates import enforced_rate
from tq.statemachine.queues.queue_settings import QueueSettings
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Pair


def limit_prefetch(ctx: ApplyContext, ready_rows: list[Pair], slots: int) -> list[Pair]:
    """Cut the tasks chosen for a worker before the first one that it would prefetch from a queue with a limit.

    The worker starts the first ``slots`` tasks immediately. The rest would wait at the worker, while already counting
    toward their queue's concurrency or rate limit.
    """
    for index, (key, _) in enumerate(ready_rows[slots:], slots):
        if keys.unpack_queue(key) in ctx.queue_settings.limited:
            return ready_rows[:index]
    return ready_rows


def record_grants(ctx: ApplyContext, ready_rows: list[Pair]) -> None:
    """Count the tasks that were just leased to a worker against the rate limits of their queues."""
    by_queue: dict[int, int] = {}
    for key, _ in ready_rows:
        queue = keys.unpack_queue(key)
        by_queue[queue] = by_queue.get(queue, 0) + 1
    for queue, count in by_queue.items():
        _consume_rate(ctx, queue, count)


def refund_rate(ctx: ApplyContext, queue: int) -> None:
    """Stop counting a task's start toward its queue's rate limit, because the worker gave the task back."""
    _consume_rate(ctx, queue, -1)


def wake_claims(ctx: ApplyContext) -> None:
    """Wake the workers that wait for a queue whose concurrency or rate limit now allows more tasks to start.

    Workers are woken by listing the queue's pending tasks in ``ctx.result.ready``. A queue that is still blocked by its
    rate limit gets a timer instead.

    This runs at the end of each log entry, for the queues whose task counts or limits changed. The queues are sorted so
    that all nodes process them in the same order.
    """
    limited = ctx.queue_settings.limited
    for queue in sorted(
        ctx.changed_limit_queues.union(filter(limited.__contains__, ctx.counts.queues_changed_in_entry()))
    ):
        lanes = ctx.ready_index.lanes_by_queue.get(queue)
        if not lanes:
            continue
        capacity = ctx.queue_limits.capacity(queue, ctx.time_ms)
        # Capacity can have grown only if the limit changed, its timer fired, or fewer tasks are running than before.
        if capacity and (queue in ctx.changed_limit_queues or sum(map(ctx.counts.delta, running_keys(queue))) < 0):
            for lane in sorted(lanes):
                ctx.result.ready[queue, lane] = ctx.ready_index.counts_by_lane[queue, lane]
        settings = limited.get(queue)
        if not capacity and settings is not None and settings.rate is not None:
            _set_rate_timer(ctx, queue, settings)


def cap_ready_counts(ctx: ApplyContext) -> None:
    """Cap the numbers of tasks that this log entry made claimable at the capacity of their queues."""
    ready = ctx.result.ready
    capacity = {queue: ctx.queue_limits.capacity(queue, ctx.time_ms) for queue, _ in ready}
    ctx.result.ready = {
        (queue, lane): min(count, capacity[queue]) for (queue, lane), count in ready.items() if capacity[queue]
    }


def on_timer(ctx: ApplyContext, id: bytes) -> None:
    """Handle the timer that fires when a queue's rate limit allows a task to start again.

    ``id`` starts with the queue's number. This only marks the queue as changed. ``wake_claims`` offers its tasks at the
    end of the log entry.
    """
    queue = keys.unpack_queue(id)
    ctx.changed_limit_queues.add(queue)
    limiter_state_ns, timer_ms = read_rate_state(ctx.txn, queue)
    ctx.txn.delete(Table.TIMERS, keys.timer(Timer.QUEUE_LIMIT, timer_ms, id))
    # Keep the limiter's state, and store 0 as the timer's time to show that no timer is set.
    ctx.txn.put(Table.KEYS, keys.queue_rate(queue), RATE_ROW.pack(limiter_state_ns, 0))


def set_rate(ctx: ApplyContext, queue: int, rate: Rate | None) -> None:
    """Adapt a queue's stored rate limiter to a new ``rate``, or delete the limiter if ``rate`` is None.

    The old rate's timer is deleted. ``wake_claims`` sets a new one if the queue is still blocked.
    """
    limiter_state_ns, timer_ms = read_rate_state(ctx.txn, queue)
    if timer_ms:
        ctx.txn.delete(Table.TIMERS, keys.timer(Timer.QUEUE_LIMIT, timer_ms, keys.queue_timer_id(queue)))
    if rate is None:
        ctx.txn.delete(Table.KEYS, keys.queue_rate(queue))
    elif limiter_state_ns or timer_ms:
        # The 0 means that no timer is set.
        limiter_state_ns = enforced_rate(ctx.txn, rate).adopt(limiter_state_ns, ctx.time_ms)
        ctx.txn.put(Table.KEYS, keys.queue_rate(queue), RATE_ROW.pack(limiter_state_ns, 0))


# ---- Helpers ----


def _consume_rate(ctx: ApplyContext, queue: int, count: int) -> None:
    """Take ``count`` starts from a queue's rate limit, if it has one. A negative count returns them."""
    settings = ctx.queue_settings.limited.get(queue)
    if settings is None or settings.rate is None:
        return
    limiter_state_ns, timer_ms = read_rate_state(ctx.txn, queue)
    limiter_state_ns = enforced_rate(ctx.txn, settings.rate).consume(limiter_state_ns, ctx.time_ms, count)
    ctx.txn.put(Table.KEYS, keys.queue_rate(queue), RATE_ROW.pack(limiter_state_ns, timer_ms))


def _set_rate_timer(ctx: ApplyContext, queue: int, settings: QueueSettings) -> None:
    """Set a timer for the next allowed start, if the rate limit is what blocks the queue and no timer is set yet."""
    assert settings.rate is not None
    limiter_state_ns, timer_ms = read_rate_state(ctx.txn, queue)
    rate = enforced_rate(ctx.txn, settings.rate)
    if not timer_ms and not rate.available(limiter_state_ns, ctx.time_ms):
        timer_ms = rate.next_start_ms(limiter_state_ns)
        ctx.txn.put(Table.TIMERS, keys.timer(Timer.QUEUE_LIMIT, timer_ms, keys.queue_timer_id(queue)), b"")
        ctx.txn.put(Table.KEYS, keys.queue_rate(queue), RATE_ROW.pack(limiter_state_ns, timer_ms))
