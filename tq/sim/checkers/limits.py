"""Checks per-key limits against the events of each log entry, in log order.

    slots    No more tasks run with a concurrency key than its limit allows.
    turns    No task starts while another task with its order key has started and not finished.
    overruns Neither of these counts an attempt as ended while the broker lists its handler as running.
    ranks    No task starts after a later one with its order key has completed, because no workload overrides that.
    rate     No interval of log time has more starts with a rate key than its rate and burst allow.

Debounced tasks count as having an order key. After all tasks have finished, no slot is held and no task waits for a
key (``find_leftover_limits``). In a simulation, all tasks with the same key specify the same limit.
"""

from collections import Counter
from collections.abc import Callable, Collection

from tq.broker.broker import Broker
from tq.model.enums import EventKind
from tq.model.rates import parse as parse_rate
from tq.model.task_spec import Spec, parse
from tq.sim.checkers.effects import on_each_entry
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.attempts import overrun_record
from tq.statemachine.limits import key_limit_record
from tq.statemachine.limits.definitions import NAMED_MARK
from tq.statemachine.limits.named_limit import read_named_limit
from tq.statemachine.results import ApplyResult
from tq.statemachine.tasks import debounce
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

FINAL_EVENTS = (EventKind.COMPLETED, EventKind.CANCELLED, EventKind.DEAD)
LEASE_END_EVENTS = (
    *FINAL_EVENTS,
    EventKind.FAILED,
    EventKind.TIMED_OUT,
    EventKind.RELEASED,
    EventKind.SNOOZED,
    EventKind.CRASHED,
    EventKind.WAITING,
)
"""The events that end a lease."""
STARTS_KEPT = 100
Key = tuple[str, str]
"""A queue name and a key."""


class KeyLimitChecker:
    """A checker for concurrency keys, order keys and rate keys.

    Attributes:
        seen: How often each limit was checked, so that a test can assert that the run exercised it.
    """

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self._last_checked_index = 0
        self._running: dict[Key, set[bytes]] = {}  # The running tasks of each concurrency key.
        # Tasks with the same order key run one after another. This is the started, unfinished task of each key.
        self._order_key_holders: dict[Key, bytes] = {}
        self._starts: dict[Key, list[tuple[int, bytes]]] = {}  # The recent (time, task ID) starts of each rate key.
        # The specs of the started tasks that have any of these keys, by task ID.
        self._limited: dict[bytes, Spec] = {}
        self._overruns: set[tuple[bytes, int]] = set()  # The ended attempts of these tasks that still count.
        self._first_starts: dict[bytes, int | None] = {}  # The order in which the ordered tasks first started.
        self._completed_starts: dict[Key, int] = {}  # The highest of those among each key's completed tasks.

    def watch(self, broker: Broker) -> None:
        """Check the entries that ``broker`` applies. Each entry is checked once, on the first node that applies it."""

        def check(applied: ApplyResult) -> None:
            txn = broker.replica.applier.txn
            overruns = {(each.id, each.fence) for each in overrun_record.read_all(txn) if each.resources}
            self.check_entry(applied, lambda id: parse(txn.get(Table.SPECS, id) or b""), overruns)

        on_each_entry(broker, check)

    def check_entry(
        self, applied: ApplyResult, get_spec: Callable[[bytes], Spec], overruns: Collection[tuple[bytes, int]] = ()
    ) -> None:
        """Check one entry's events, unless the entry was already checked. Raises ``InvariantViolation``.

        ``overruns`` has the task ID and fence of each attempt whose handler counts as running after the entry.
        """
        # Every node applies the same entry, but the entry must be counted only once.
        if applied.index <= self._last_checked_index:
            return
        self._last_checked_index = applied.index
        self._overruns &= set(overruns)
        for kind, id, _queue, _type, fence, _extra in applied.events:
            if kind == EventKind.STARTED:
                spec = debounce.with_order_key(get_spec(id))
                if spec.concurrency_key or spec.rate_key or spec.order_key:
                    self._limited[id] = spec
                    self._start(spec, applied.time_ms)
            elif kind == EventKind.RETRIED:
                self._first_starts.setdefault(id, None)  # Its first start will not show its rank.
            elif kind in LEASE_END_EVENTS and id in self._limited:
                self._stop(self._limited[id], EventKind(kind))
                if (id, fence) in overruns:
                    self._overruns.add((id, fence))

    def _start(self, spec: Spec, now_ms: int) -> None:
        location = f"entry {self._last_checked_index}: task {spec.id.hex()}"
        overruns = [other for id, _fence in self._overruns if (other := self._limited[id]).queue == spec.queue]
        # The number of running tasks with one concurrency key must not exceed the key's limit.
        if spec.concurrency_key is not None:
            key, limit = spec.concurrency_key
            running = self._running.setdefault((spec.queue, key), set())
            running.add(spec.id)
            self.seen["slots"] += 1
            if (
                count := len(running) + sum(other.concurrency_key == spec.concurrency_key for other in overruns)
            ) > limit:
                raise InvariantViolation(
                    f"{location} is one of {count} running with concurrency key {key!r}, whose limit is {limit}"
                )
        # Tasks with one order key run one after another, so the previous task must have finished.
        if spec.order_key is not None:
            holder = self._order_key_holders.setdefault((spec.queue, spec.order_key), spec.id)
            self.seen["turns"] += 1
            if holder != spec.id:
                raise InvariantViolation(
                    f"{location} started before {holder.hex()} finished, which has the same order key"
                )
            if any(other.order_key == spec.order_key for other in overruns):
                raise InvariantViolation(f"{location} started while a handler with its order key was still running")
            rank = self._first_starts.setdefault(spec.id, len(self._first_starts))
            if rank is not None and rank < self._completed_starts.get((spec.queue, spec.order_key), 0):
                raise InvariantViolation(f"{location} started again after a later task with its order key completed")
        # No interval that ends now may contain more starts than the burst plus what the rate allows for that interval.
        if spec.rate_key is not None:
            key, text = spec.rate_key
            rate = parse_rate("rate", text)
            starts = self._starts.setdefault((spec.queue, key), [])
            starts.append((now_ms, spec.id))
            del starts[:-STARTS_KEPT]
            self.seen["starts"] += 1
            for count, (since_ms, _) in enumerate(reversed(starts), 1):
                if count > rate.burst + (now_ms - since_ms) * rate.starts / rate.per_ms:
                    raise InvariantViolation(
                        f"{location} is start number {count} with rate key {key!r} in {now_ms - since_ms} ms, "
                        f"which exceeds {rate}"
                    )

    def _stop(self, spec: Spec, kind: EventKind) -> None:
        """Update the limits of a task whose attempt has ended with the event ``kind``.

        Its concurrency slot is always freed, but its order key only when the task has finished. An attempt that the
        worker gave back (released) does not count against the rate limit.
        """
        # ``concurrency_key`` and ``rate_key`` are (key, limit) pairs.
        if spec.concurrency_key is not None:
            self._running[spec.queue, spec.concurrency_key[0]].discard(spec.id)
        if (
            kind in FINAL_EVENTS
            and spec.order_key is not None
            and self._order_key_holders.get((spec.queue, spec.order_key)) == spec.id
        ):
            del self._order_key_holders[spec.queue, spec.order_key]
        if kind is EventKind.CANCELLED:  # The retry of its group or parent may restart it in any order.
            self._first_starts[spec.id] = None
        elif kind is EventKind.COMPLETED and spec.order_key is not None and (rank := self._first_starts[spec.id]):
            self._completed_starts[spec.queue, spec.order_key] = rank
        if kind is EventKind.RELEASED and spec.rate_key is not None:
            # Each start is a (time, task ID) pair. Remove the latest start of this task.
            starts = self._starts[spec.queue, spec.rate_key[0]]
            last = next((position for position in reversed(range(len(starts))) if starts[position][1] == spec.id), None)
            if last is not None:
                del starts[last]


def find_leftover_limits(txn: ReadTxn) -> list[str]:
    """Describe each task that is queued under a key, and each slot that is held, although all tasks have finished."""
    leftovers = [
        f"key {key!r} remains after all tasks have finished"
        for prefix in keys.KEY_LIMIT_PREFIXES
        for key, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 10)
    ]
    prefix = keys.key_limit(b"")
    for key, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1_000):
        id = key[keys.KEY_LIMIT_ID]
        limit = read_named_limit(txn, id, {}) if id[0] == NAMED_MARK else key_limit_record.read_limit(txn, id)
        if limit.running:
            leftovers.append(f"limit {key!r} still counts {limit.running} running tasks")
    return leftovers
