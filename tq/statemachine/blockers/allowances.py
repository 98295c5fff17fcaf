"""Decides whether a limit is the cause of a backlog. The blocked counts and ``tq explain`` both apply this rule.

A limit's *allowance* is the number of pending tasks that it does not count as blocking:

- A closed limit allows none, and neither does a rate that has only just reopened.
- An almost unused limit allows all, because its tasks are waiting for workers.
- Any other limit allows as many as could start now. A rate limit allows only a burst at any instant, however fast it
  refills, so it allows at least as many tasks as are running. An autoscaler then grows until the limit closes.

A saturated limit is often open for a moment: between two starts, between a result and the next claim, or when a quota's
period begins. If it then counted as unused, an autoscaler would swing between its minimum and its maximum. Each kind
therefore also considers its recent use.

Rejected alternative: measuring each limit's throughput, which would add work to every grant.
"""

from collections.abc import Callable
from functools import cached_property
from itertools import islice
from typing import Final, NamedTuple

from tq.model.enums import State
from tq.model.named_limits import LimitKind
from tq.model.rates import Rate
from tq.statemachine.attempts.session_state import read_leases
from tq.statemachine.blockers.workers import find_queue_sessions
from tq.statemachine.limits import queue_capacity
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.limits.key_limit_record import KeyLimit
from tq.statemachine.limits.named_limit import NamedLimit
from tq.statemachine.limits.queue_capacity import UNLIMITED
from tq.statemachine.limits.strict_rates import enforced_rate
from tq.statemachine.tasks.task import Task, unpack
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SAMPLE_SESSIONS: Final = 4
SAMPLE_TASKS: Final = 32  # Per session.
CLAIM_DELAY_MS: Final = 50
"""How long an idle worker normally takes to claim a task after its limit has opened."""
CLAIM_DELAY_MS_MAX: Final = 1_000
_AGE_MS_MIN: Final = 250  # Tasks that have just started together would otherwise suggest any rate.
_UNUSED_DIVISOR: Final = 4  # Slots and quotas are almost unused below this fraction.
_USED_MIN: Final = 2  # A single worker exhausts a limit of a few tasks, so such a limit is never almost unused.
_NS: Final = 1_000_000  # Nanoseconds per millisecond.


class _OpenRate(NamedTuple):
    opened_ms: int
    burst_ms: int  # How long after ``opened_ms`` the whole burst is available.
    interval_ns: int
    allowance: int  # If it is neither saturated nor almost unused.


class Allowances:
    """The allowances of the limits that one queue's tasks need, at one log time."""

    def __init__(self, txn: ReadTxn, queue: int, now_ms: int, peak_running: int = 0) -> None:
        """``peak_running`` is the highest number of running tasks that the caller has recently seen in the queue."""
        self.running = sum([keys.unpack_u64(txn.get(Table.COUNTS, key)) for key in queue_capacity.running_keys(queue)])
        self._txn = txn
        self._queue = queue
        self._now_ms = now_ms
        self._freed = max(0, peak_running - self.running)

    def of_queue_slots(self, slots: int | None) -> int:
        return UNLIMITED if slots is None else self._of_slots(slots, self.running)

    def of_queue_rate(self, rate: Rate | None) -> int:
        if rate is None:
            return UNLIMITED
        moment_ns = queue_capacity.read_limiter_state_ns(self._txn, self._queue)
        return self._of_rate(enforced_rate(self._txn, rate), moment_ns, self.running, lambda _task: True)

    def of_key(self, limit: KeyLimit, rate_keys: int = 1) -> int:
        """Return a key's allowance. A rate key has no running count, so ``rate_keys`` keys share that of the queue."""
        if not limit.is_rate:
            return self._of_slots(limit.effective_concurrency, limit.running)
        if (rate := limit.effective_rate) is None:
            return UNLIMITED

        def has_key(task: Task) -> bool:
            return task.limits is not None and task.limits.rate == limit.id

        return self._of_rate(rate, limit.moment_ns, self.running // rate_keys, has_key)

    def of_named(self, limit: NamedLimit) -> int:
        value, now_ms, cost = limit.value, self._now_ms, max(1, limit.last_cost)
        capacity = limit.capacity(now_ms)
        if value is None or capacity in (0, UNLIMITED):
            return capacity
        if value.kind is LimitKind.CONCURRENCY:
            was_full = now_ms - limit.freed_ms <= CLAIM_DELAY_MS_MAX
            return capacity if was_full else self._of_slots(value.units, limit.running)
        if value.kind is LimitKind.QUOTA:
            # Workers that keep pace with a quota use it up, however little of it they have used so far.
            offered = value.units * (now_ms % value.per_ms) // value.per_ms
            return UNLIMITED if _is_almost_unused(limit.used(now_ms) // cost, offered // cost) else capacity
        interval_ns = cost * value.per_ms * _NS // value.units
        rate = _OpenRate(limit.opens_at_ms, limit.burst_ms, interval_ns, max(capacity, limit.running))
        return self._of_open_rate(rate, lambda task: _is_charged(task, limit))

    def _of_slots(self, slots: int, running: int) -> int:
        return UNLIMITED if _is_almost_unused(running + self._freed, slots) else max(0, slots - running)

    def _of_rate(self, rate: Rate, moment_ns: int, running: int, is_user: Callable[[Task], bool]) -> int:
        if not (capacity := rate.available(moment_ns, self._now_ms)):
            return 0
        burst_ms = (rate.burst_ns - rate.interval_ns) // _NS
        rate_now = _OpenRate(rate.next_start_ms(moment_ns), burst_ms, rate.interval_ns, max(capacity, running))
        return self._of_open_rate(rate_now, is_user)

    def _of_open_rate(self, rate: _OpenRate, is_user: Callable[[Task], bool]) -> int:
        open_ms = self._now_ms - rate.opened_ms
        half_used_ms = max(rate.burst_ms // 2, min(rate.interval_ns // _NS, CLAIM_DELAY_MS_MAX))
        if open_ms <= min(half_used_ms, CLAIM_DELAY_MS):
            return 0
        # If no task is running, the workers are probably idle, and their claims are late.
        is_claim_late = not self.running and open_ms <= CLAIM_DELAY_MS_MAX
        if open_ms <= half_used_ms or is_claim_late or self._starts_half_of(rate, is_user):
            return rate.allowance
        return UNLIMITED

    def _starts_half_of(self, rate: _OpenRate, is_user: Callable[[Task], bool]) -> bool:
        """Return whether the running tasks started at half of the rate or faster."""
        # A rate that is used at 90% also has a full burst. Half of the running tasks started within their median age.
        ages_ms = sorted([self._now_ms - task.started_ms for task in self._sample if is_user(task)])
        if not ages_ms:
            return False
        users = len(ages_ms) * self.running // len(self._sample)
        return users * rate.interval_ns >= max(ages_ms[len(ages_ms) // 2], _AGE_MS_MIN) * _NS

    @cached_property
    def _sample(self) -> list[Task]:
        """Some of the queue's running tasks."""
        ids: list[bytes] = []
        for session in islice(find_queue_sessions(self._txn, self._queue), SAMPLE_SESSIONS) if self.running else ():
            leases = read_leases(self._txn, session)
            ids += [id for id, _fence in leases[:: len(leases) // SAMPLE_TASKS + 1]]
        tasks = [unpack(id, header) for id, header in self._txn.get_many(Table.TASKS, ids).items()]
        return [task for task in tasks if task.queue == self._queue and task.state is State.RUNNING]


def _is_almost_unused(used: int, offered: int) -> bool:
    return max(used, _USED_MIN) * _UNUSED_DIVISOR < offered


def _is_charged(task: Task, limit: NamedLimit) -> bool:
    """Return whether a running task's start was charged to the limit. A batch is charged once."""
    named = task.named
    if named is None or (named.batch_size and named.batch_fence != task.fence):
        return False
    return any(limit_id(use.name, use.key) == limit.id for use in named.needs)
