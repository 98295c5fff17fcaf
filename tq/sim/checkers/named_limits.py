"""Checks named limits by keeping separate accounts from the commands and responses in the committed log.

    exceeded    Nothing starts while its limit is paused, has no free slot, has used its quota, or is ahead of its rate
                by more than its burst in any interval. A prefetched task may start at any time until its charge ends.
    slot        After each entry, a limit counts exactly the charges that are neither settled nor ended with a lease.
    charged     A grant lists its task's limits, and the log has a charge for every step that a worker was granted.

In a simulation, all workers declare the same values, and operators override only the concurrency of keys.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import attrs

from tq.errors import TqError
from tq.model.enums import EventKind, Outcome, ReportOutcome
from tq.model.named_limits import (
    PREPAID_CHARGE,
    TASK_CHARGE,
    AcquireOutcome,
    GrantedLimits,
    LimitKind,
    LimitUse,
    LimitValue,
    Settlement,
    parse_value,
    uses_from_wire,
)
from tq.model.task_spec import parse
from tq.protocol.grants import decode_grants
from tq.sim.checkers.tasks import Violation
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine
from tq.statemachine.attempts import overrun_record
from tq.statemachine.durable import step_log
from tq.statemachine.limits.definitions import limit_id
from tq.statemachine.results import ApplyResult
from tq.store.txn import ReadTxn

LimitKey = tuple[str, str | None]
"""A limit's name and key."""
ChargeId = tuple[bytes, int, int]
"""A task's ID, a fencing token and the number of a charge."""


@attrs.frozen
class _Charge:
    uses: Sequence[LimitUse]
    time_ms: int
    is_prefetched: bool


class _Booking(NamedTuple):
    time_ms: int
    units: int  # Negative for a refund.
    waiting: int  # The units of the tasks that were prefetched earlier, and could still start.


class NamedLimitChecker:
    """A ``LogChecker`` for the limits with the declared ``values``. A rate must have an explicit burst.

    Attributes:
        seen: How often each case was checked, so that a test can assert that the run exercised it.
    """

    def __init__(self, values: Mapping[str, LimitValue]) -> None:
        self.seen: Counter[str] = Counter()
        self._values = values
        self._overrides: dict[LimitKey, LimitValue] = {}
        self._paused_until_ms: Counter[LimitKey] = Counter()
        self._bookings: defaultdict[LimitKey, list[_Booking]] = defaultdict(list)
        self._charges: dict[ChargeId, _Charge] = {}
        self._charged: set[ChargeId] = set()  # Including those that have ended
        self._requests: dict[ChargeId, Sequence[LimitUse]] = {}  # The leader may omit the uses when it asks again.
        self._suspended_ids: set[bytes] = set()
        self._resumed_fences: set[int] = set()  # The leases that need only their task's concurrency limits
        self._now_ms = 0
        self._ending: set[tuple[bytes, int]] = set()  # The leases that end somewhere in the current entry
        self._overruns: dict[tuple[bytes, int], int] = {}  # How many charges each ended lease's handler still holds

    def check_entry(
        self, commands: Sequence[c.Command | TqError], applied: ApplyResult, machine: StateMachine, txn: ReadTxn
    ) -> Iterator[Violation]:
        """Check the starts in an entry, and then compare the number of slots in use."""
        self._now_ms, self._ending = applied.time_ms, set(applied.released) | self._overruns.keys()
        self._overruns = {(each.id, each.fence): len(each.charges) for each in overrun_record.read_all(txn)}
        self._find_resumptions(applied, _unstarted_fences(commands), txn)
        for command, response in zip(commands, applied.responses, strict=True):
            if not isinstance(response, TqError):
                yield from self._follow(command, response)
        self._charges = {id: charge for id, charge in self._charges.items() if not self._is_ending(id)}
        gates = machine.gates()
        for key in self._bookings:
            counted, held = gates.limit(limit_id(*key)).running, len(self._holders(key))
            if counted != held:
                yield Violation("slot", key[0], f"entry {applied.index}: {key} counts {counted} charges, not {held}")

    def _is_ending(self, id: ChargeId) -> bool:
        """Return whether a charge ends in the current entry. An overrun keeps those that have a slot."""
        return id[:2] in self._ending and not (self._has_slot(id) and self._overruns.get(id[:2]))

    def _has_slot(self, id: ChargeId) -> bool:
        return any(self._values[use.name].kind is LimitKind.CONCURRENCY for use in self._charges[id].uses)

    def check_granted(self, granted: Iterable[ChargeId]) -> Iterator[Violation]:
        """Check the requests for which workers received GRANTED, after the whole log has been checked."""
        for id, fence, number in sorted(set(granted) - self._charged):
            yield Violation("charged", id.hex(), f"request {number} of fence {fence} was granted without a charge")

    def _find_resumptions(self, applied: ApplyResult, unstarted_fences: set[int], txn: ReadTxn) -> None:
        for kind, id, _queue, _type, fence, _extra in applied.events:
            if kind == EventKind.WAITING:
                self._suspended_ids.add(id)
            elif kind == EventKind.CRASHED or (kind == EventKind.RELEASED and fence not in unstarted_fences):
                if step_log.read_header_of(txn, id).record_count:
                    self._suspended_ids.add(id)
            elif kind in (EventKind.FAILED, EventKind.TIMED_OUT, EventKind.SNOOZED):
                self._suspended_ids.discard(id)
            elif kind == EventKind.STARTED and id in self._suspended_ids:
                self._resumed_fences.add(fence)

    def _follow(self, command: c.Command | TqError, response: Any) -> Iterator[Violation]:
        match command:
            case c.Claim():
                yield from self._claim(response, command.slots if isinstance(command, c.ClaimAhead) else command.max_n)
            case c.LimitsAcquire():
                yield from self._acquire(command, response)
            case c.LimitsSettle():
                _time_ms, delays_ms = response
                for item, delay_ms in zip(command.items, delays_ms, strict=True):
                    self._settle(Settlement(*item), delay_ms)
            case c.Report():
                items: list[list[Any]] = command.items
                for item, answer in zip(items, response, strict=True):
                    if answer == ReportOutcome.APPLIED:
                        self._report(*item)
            case c.LimitChange():
                self._change(command)

    def _claim(self, rows: list[Any], slots: int) -> Iterator[Violation]:
        for position, grant in enumerate(decode_grants(rows)):
            spec, (own, prepaid) = parse(grant.spec), GrantedLimits.from_wire(grant.limits or ())
            if not set(spec.limits) <= set(own):
                yield Violation("charged", spec.id.hex(), f"the grant has {own} instead of {spec.limits}")
            if not (own or prepaid) or (spec.id, grant.fence, TASK_CHARGE) in self._charged:  # A claim can be repeated.
                continue
            needed = [use for use in own if use.name not in [step_use.name for step_use in prepaid]]
            if grant.fence in self._resumed_fences:
                needed = [use for use in needed if self._values[use.name].kind is LimitKind.CONCURRENCY]
            yield from self._start((spec.id, grant.fence, TASK_CHARGE), needed, is_prefetched=position >= slots)
            yield from self._start((spec.id, grant.fence, PREPAID_CHARGE), prepaid)
            self.seen["prepaid"] += bool(prepaid)
            self.seen["prefetched"] += position >= slots

    def _acquire(self, command: c.LimitsAcquire, outcome: int) -> Iterator[Violation]:
        id = (command.id, command.fence, command.number)
        self._requests.setdefault(id, uses_from_wire(command.uses))
        if outcome == AcquireOutcome.GRANTED and id not in self._charges:
            self.seen["step"] += 1
            yield from self._start(id, self._requests[id])

    def _start(self, id: ChargeId, uses: Sequence[LimitUse], *, is_prefetched: bool = False) -> Iterator[Violation]:
        for name, key, cost in uses:
            self.seen[self._values[name].kind] += 1
            if (obstacle := self._find_obstacle((name, key))) is not None:
                yield Violation("exceeded", id[0].hex(), f"fence {id[1]} used {name}, key {key}, which {obstacle}")
            self._book((name, key), cost)
        self._charges[id] = _Charge(uses, self._now_ms, is_prefetched)
        self._charged.add(id)

    def _find_obstacle(self, key: LimitKey) -> str | None:
        """Return why a limit is closed, or None if it is open."""
        value, now_ms = self._overrides.get(key) or self._values[key[0]], self._now_ms
        if max(self._paused_until_ms[key], self._paused_until_ms[key[0], None]) > now_ms:
            return "is paused"
        if value.kind is LimitKind.CONCURRENCY:
            held = sum(not self._is_ending(id) for id in self._holders(key))
            return f"has {held} of {value} slots in use" if held >= value.units else None
        if value.kind is LimitKind.QUOTA:
            used = sum(
                units for at_ms, units, _ in self._bookings[key] if at_ms // value.per_ms == now_ms // value.per_ms
            )
            return f"has used {used} of {value}" if used >= value.units else None
        used = 0
        for since_ms, units, waiting in reversed(self._bookings[key]):
            used += units
            if used + waiting > value.burst - 1 + Fraction((now_ms - since_ms) * value.units, value.per_ms):
                return f"has used {used} units of {value} in {now_ms - since_ms} ms"
        return None

    def _holders(self, key: LimitKey) -> list[ChargeId]:
        return [id for id, charge in self._charges.items() if key in [(use.name, use.key) for use in charge.uses]]

    def _book(self, key: LimitKey, units: int) -> None:
        prefetched = [one for id, one in self._charges.items() if one.is_prefetched and id[:2] not in self._ending]
        waiting = sum(use.cost for charge in prefetched for use in charge.uses if (use.name, use.key) == key)
        self._bookings[key].append(_Booking(self._now_ms, units, waiting))

    def _settle(self, item: Settlement, delay_ms: int) -> None:
        if item.pause is not None and delay_ms:  # A stale lease gets no delay, and pauses nothing.
            name, key, duration_ms = item.pause
            self._pause((name, key), duration_ms)
        held = [id for id in self._charges if id[:2] == (item.id, item.fence) and self._has_slot(id)]
        if (item.id, item.fence, item.number) in held and len(held) <= self._overruns.get((item.id, item.fence), 0):
            return  # The settlement came after the lease's end, so the overrun keeps the charge.
        refunds = {} if item.pause is None else dict.fromkeys(self._values, 0)
        self._end((item.id, item.fence, item.number), None if item.is_unused else refunds | dict(item.used))

    def _end(self, id: ChargeId, used: Mapping[str, int] | None) -> None:
        """End a charge if it exists. ``used`` has the actual costs, and None refunds everything."""
        charge = self._charges.pop(id, None)
        if charge is None:
            return
        for name, key, cost in charge.uses:
            value, difference = self._values[name], (0 if used is None else used.get(name, cost)) - cost
            if value.kind is LimitKind.QUOTA and charge.time_ms // value.per_ms != self._now_ms // value.per_ms:
                continue
            # If the lease ends in this entry, the settlement may have been stale.
            if difference < 0 or (difference and id[:2] not in self._ending):
                self.seen["correction"] += 1
                self._book((name, key), difference)

    def _report(self, id: bytes, fence: int, outcome: int, body: Any) -> None:
        is_unstarted = _is_unstarted(outcome, body)
        for charge_id in [charge_id for charge_id in self._charges if charge_id[:2] == (id, fence)]:
            self._end(charge_id, None if is_unstarted else {})

    def _pause(self, key: LimitKey, duration_ms: int) -> None:
        self.seen["pause"] += 1
        self._paused_until_ms[key] = max(self._paused_until_ms[key], self._now_ms + duration_ms)

    def _change(self, command: c.LimitChange) -> None:
        key = (command.name, command.key)
        if command.change == "set":
            self._overrides[key] = parse_value(str(command.kind), command.value)
        elif command.change == "unset":
            self._overrides.pop(key, None)
        elif command.change == "pause":
            self._pause(key, command.duration_ms)
        else:
            self._paused_until_ms[key], self._bookings[key] = 0, []


def _is_unstarted(outcome: int, body: Any) -> bool:
    return outcome == Outcome.UNSTARTED or (outcome == Outcome.LIMITED and bool(body[0]))


def _unstarted_fences(commands: Sequence[c.Command | TqError]) -> set[int]:
    items: list[list[Any]] = [item for command in commands if isinstance(command, c.Report) for item in command.items]
    return {fence for _id, fence, outcome, body in items if _is_unstarted(outcome, body)}
