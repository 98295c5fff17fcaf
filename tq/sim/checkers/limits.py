"""What limits of keys promise, judged by the log: the events of each entry, in their order.

    slots       no more tasks with one concurrency key run than it says
    turns       no task starts while another one with its order key has started and not ended
    rate        no span of log time has more starts with one rate key than its rate and burst yield

When all tasks have ended, nothing holds a slot or stands in a line any more (``left``). Each key has one
number in a simulation, which its tasks name.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from tq.broker.broker import Broker
from tq.model.enums import EventKind
from tq.model.rates import parse as parse_rate
from tq.model.task_spec import Spec, parse
from tq.sim.checkers.violation import InvariantViolation
from tq.statemachine.limits import key_limits
from tq.statemachine.results import ApplyResult
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

FINAL_EVENTS = (EventKind.COMPLETED, EventKind.CANCELLED, EventKind.DEAD)
LEASE_END_EVENTS = (
    *FINAL_EVENTS, EventKind.FAILED, EventKind.TIMED_OUT, EventKind.RELEASED, EventKind.SNOOZED, EventKind.CRASHED, EventKind.WAITING
)  # fmt: skip
"""Of a lease."""
STARTS_KEPT = 100
Key = tuple[str, str]
"""Queue and key."""


class KeyLimitChecker:
    """
    Attributes:
        seen: how often each limit was judged, so that a run can tell that it had something to judge.
    """

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self._index = 0
        self._running: dict[Key, set[bytes]] = {}
        self._order_key_holders: dict[Key, bytes] = {}
        self._starts: dict[Key, list[tuple[int, bytes]]] = {}
        self._limited: dict[bytes, Spec] = {}  # tasks that have started

    def watch(self, broker: Broker) -> None:
        """Look at all that ``broker`` applies, each entry once, whoever applies it first."""
        apply: Callable[[ApplyResult], None] = broker.replica.events.on_applied

        def look(applied: ApplyResult) -> None:
            self.check_entry(applied, lambda id: parse(broker.replica.applier.txn.get(Table.SPECS, id) or b""))
            apply(applied)

        broker.replica.events.on_applied = look  # type: ignore[method-assign]

    def check_entry(self, applied: ApplyResult, spec_of: Callable[[bytes], Spec]) -> None:
        if applied.index <= self._index:
            return
        self._index = applied.index
        for kind, id, _queue, _type, _fence, _extra in applied.events:
            if kind == EventKind.STARTED:
                spec = spec_of(id)
                if spec.concurrency_key or spec.rate_key or spec.order_key:
                    self._limited[id] = spec
                    self._start(spec, applied.time_ms)
            elif kind in LEASE_END_EVENTS and id in self._limited:
                self._stop(self._limited[id], EventKind(kind))

    def _start(self, spec: Spec, now_ms: int) -> None:
        where = f"entry {self._index}: task {spec.id.hex()}"
        if spec.concurrency_key is not None:
            key, most = spec.concurrency_key
            running = self._running.setdefault((spec.queue, key), set())
            running.add(spec.id)
            self.seen["slots"] += 1
            if len(running) > most:
                raise InvariantViolation(
                    f"{where} is one of {len(running)} that run with key {key!r}, which lets {most}"
                )
        if spec.order_key is not None:
            holder = self._order_key_holders.setdefault((spec.queue, spec.order_key), spec.id)
            self.seen["turns"] += 1
            if holder != spec.id:
                raise InvariantViolation(f"{where} started before {holder.hex()} has ended, which has its order key")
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
                        f"{where} is number {count} with key {key!r} in {now_ms - since_ms} ms, at {rate}"
                    )

    def _stop(self, spec: Spec, kind: EventKind) -> None:
        if spec.concurrency_key is not None:
            self._running[spec.queue, spec.concurrency_key[0]].discard(spec.id)
        if (
            kind in FINAL_EVENTS
            and spec.order_key is not None
            and self._order_key_holders.get((spec.queue, spec.order_key)) == spec.id
        ):
            del self._order_key_holders[spec.queue, spec.order_key]
        if kind is EventKind.RELEASED and spec.rate_key is not None:
            starts = self._starts[spec.queue, spec.rate_key[0]]
            last = next((at for at in reversed(range(len(starts))) if starts[at][1] == spec.id), None)
            if last is not None:
                del starts[last]


def find_leftover_limits(txn: ReadTxn) -> list[str]:
    """What stands in a line or has a slot, although all tasks have ended."""
    found = [
        f"key {key!r}"
        for prefix in keys.KEY_LIMIT_PREFIXES
        for key, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 10)
    ]
    prefix = keys.key_limit(b"")
    for key, _ in txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), 1_000):
        limit = key_limits.read_limit(txn, key[len(prefix) :])
        if limit.running:
            found.append(f"limit {key!r} counts {limit.running} that run")
    return found
