"""The reference model for named limits. Slots and waiting tasks are counted by scanning all tasks.

The model decides whether a limit is open, and what each start, correction and pause does to it. The specification only
bounds head starts, so the model gives one of three answers: a start is forbidden, required or merely allowed. In the
last case, it follows the state machine (``model_choices.py``).
"""

import math
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any

from tq import limits
from tq.errors import Conflict, InvalidRequest, NotFound, SessionLost
from tq.model.enums import State
from tq.model.named_limits import (
    PREPAID_CHARGE,
    TASK_CHARGE,
    AcquireOutcome,
    LimitKind,
    LimitUse,
    LimitValue,
    Settlement,
    parse_value,
    uses_from_wire,
)
from tq.statemachine import commands as c
from tq.statemachine.views import limit_views
from tq.store.txn import ReadTxn
lazy from tests.simulation.statemachine.model import Model, Task

HEAD_STARTS_MS_MAX = 4_000
OWN_DELAY_MS_MAX = 3_600_000
Uses = tuple[LimitUse, ...]
LimitId = tuple[str, str | None]  # (name, key)


@dataclass
class Charge:
    uses: Uses
    time: int | None  # None for an open request
    is_prefetched: bool = False


@dataclass
class TaskLimits:
    """The named limits of one task."""

    own: Uses = ()
    needed_own: Uses = ()  # Those that its next start is charged for
    request: Uses = ()  # The limits of the step for which it was released
    wake_at: int | None = None  # When it stops waiting for those
    charges: dict[int, Charge] = field(default_factory=dict)
    is_resumed: bool = False
    pause_count: int = 0
    own_delay: int | None = None  # Set after it has paused a limit
    paused: tuple[LimitId, int] | None = None  # That limit, and the end of the delay
    paid: set[str] = field(default_factory=set)  # The quotas that its next start does not pay

    @property
    def needs(self) -> Uses:
        return self.needed_own + self.request


@dataclass
class Definition:
    kind: str
    declared: LimitValue | None = None
    override: LimitValue | None = None
    versions: list[LimitValue] = field(default_factory=list)  # The declared values, oldest first
    is_removed: bool = False

    @property
    def is_retired(self) -> bool:
        return self.is_removed and not self.versions and self.override is None


@dataclass
class Account:
    """The state of a limit or key. ``debt`` is the number of unpaid units at ``time``."""

    override: LimitValue | None = None
    debt: Fraction = Fraction(0)
    time: int = 0
    paused_until: int = 0


class NamedLimits:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.definitions: dict[str, Definition] = {}
        self.declarations: dict[bytes, dict[str, LimitValue]] = {}  # By session
        self.accounts: dict[LimitId, Account] = {}
        self.changed_at: dict[str, int] = {}  # When each name was last charged, refunded or configured
        self.configured_in: dict[str, int] = {}  # The entry that last changed each name's value
        self.waited_at: dict[LimitId, dict[object, int]] = {}  # When each lane last had a pending task

    # ---- the state of a limit ----------------------------------------------------------------------

    def account(self, id: LimitId) -> Account:
        return self.accounts.setdefault(id, Account())

    def value(self, id: LimitId) -> LimitValue | None:
        definition, own = self.definitions.get(id[0]), self.account(id).override
        if definition is None:
            return None
        return own if own is not None and own.kind == definition.kind else definition.override or definition.declared

    def is_retired(self, id: LimitId) -> bool:
        definition, own = self.definitions.get(id[0]), self.account(id).override
        return definition is not None and definition.is_retired and (own is None or own.kind != definition.kind)

    def running(self, id: LimitId) -> int:
        charges = [charge for charge in self._all_charges() if charge.time is not None]
        return sum(use[:2] == id for charge in charges for use in charge.uses)

    def waiting(self, id: LimitId) -> int:
        """Count the pending tasks and open requests. A name also counts those of its keys."""
        uses = [use for task in self._tasks() if task.state is State.PENDING for use in task.limits.needs]
        uses += [use for task in self._tasks() for request in open_requests(task) for use in request]
        return sum(id in (use[:2], (use.name, None)) for use in uses)

    def debt(self, id: LimitId, time: int) -> Fraction:
        account, value = self.account(id), self.value(id)
        if value.kind is LimitKind.QUOTA:
            return account.debt if account.time // value.per_ms == time // value.per_ms else Fraction(0)
        held = min(Fraction(self.prefetched(id)), burst(value) / 5)
        return max(held, account.debt - earned(value, time - account.time))

    def prefetched(self, id: LimitId) -> int:
        charges = [charge for charge in self._all_charges() if charge.is_prefetched]
        return sum(use.cost for charge in charges for use in charge.uses if use[:2] == id)

    def may_prefetch(self, task: Task) -> bool:
        return not waits_for_step(task) and all(self._is_ample(use[:2], use.cost) for use in needs_of(task))

    def _is_ample(self, id: LimitId, cost: int) -> bool:
        value, now, units = self.value(id), self.model.time, self.billable(id, cost)
        if value is None or self.is_retired(id):
            return True
        if value.kind is LimitKind.CONCURRENCY:
            return 2 * (self.running(id) + 1) <= value.units
        if value.kind is LimitKind.QUOTA and (now + 1_000) // value.per_ms != now // value.per_ms:
            return False
        total, margin = (burst(value), 4) if value.kind is LimitKind.RATE else (value.units, 99)
        return total - self.debt(id, now) - units >= margin * (self.prefetched(id) + units)

    def mark_prefetched(self, task: Task) -> None:
        if task.limits is not None and TASK_CHARGE in task.limits.charges:
            task.limits.charges[TASK_CHARGE].is_prefetched = True

    def is_open(self, id: LimitId, time: int) -> bool:
        value = self.value(id)
        if max(self.account(id).paused_until, self.account((id[0], None)).paused_until) > time:
            return False
        if value is None or self.is_retired(id):
            return True
        if value.kind is LimitKind.CONCURRENCY:
            return self.running(id) < value.units
        return (
            self.debt(id, time) <= burst(value) if value.kind is LimitKind.RATE else self.debt(id, time) < value.units
        )

    def may_start(self, uses: Uses) -> bool:
        return all(self.is_open(use[:2], self.model.time) for use in uses)

    def must_start(self, uses: Uses, task: Task | None = None) -> bool:
        """Return whether no head start can delay a pending task, or with ``task`` None a step's request."""
        settled_at = self.model.time - HEAD_STARTS_MS_MAX
        return self.may_start(uses) and all(
            (self.changed_at.get(use.name, 0) <= settled_at and self.is_open(use[:2], settled_at))
            or (self.configured_in.get(use.name) != self.model.index and not self._has_rival(use, task))
            for use in uses
        )

    def _has_rival(self, use: LimitUse, task: Task | None) -> bool:
        """Return whether another lane has waited for the limit so recently that its head start may not be over."""
        lanes, own_lane = self.waited_at.get(use[:2], {}), task and lane_of(task)
        return any(lane != own_lane and time > self.model.time - HEAD_STARTS_MS_MAX for lane, time in lanes.items())

    def _note_waiting(self, task: Task) -> None:
        for use in task.limits.needs:
            self.waited_at.setdefault(use[:2], {})[lane_of(task)] = self.model.time

    def _tasks(self) -> list[Task]:
        return [task for task in self.model.tasks.values() if task.limits is not None]

    def begin_entry(self) -> None:
        """Note which lanes are still waiting, and discard the accounts that nothing uses and that are like new ones."""
        now = self.model.time
        for task in self._tasks():
            if task.state is State.PENDING:
                self._note_waiting(task)
        for id, account in list(self.accounts.items()):
            value, idle_at = self.value(id), account.paused_until
            if value is not None and value.kind is LimitKind.RATE and idle_at:
                idle_at += burst(value) / earned(value, 1)
            has_debt = value is not None and value.kind is not LimitKind.CONCURRENCY and self.debt(id, now)
            if account.override or has_debt or idle_at > now or (id[1] is None and id[0] in self.definitions):
                continue
            if account == Account() or not (self.waiting(id) or self._running_with_keys(id)):
                del self.accounts[id]

    def _running_with_keys(self, id: LimitId) -> int:
        charges = [charge for charge in self._all_charges() if charge.time is not None]
        return sum(id in (use[:2], (use.name, None)) for charge in charges for use in charge.uses)

    # ---- charges -----------------------------------------------------------------------------------

    def billable(self, id: LimitId, cost: int) -> int:
        value = self.value(id)
        return (
            0 if value is None or self.is_retired(id) or value.kind is LimitKind.CONCURRENCY else min(cost, value.units)
        )

    def _add_debt(self, id: LimitId, units: int) -> None:
        account, value, now = self.account(id), self.value(id), self.model.time
        debt = self.debt(id, now)
        if units >= 0 and value.kind is LimitKind.RATE and account.paused_until:  # A rate resumes with no burst.
            debt = max(debt, burst(value) - earned(value, now - account.paused_until))
        account.debt, account.time = max(Fraction(0), debt + units), now

    def _take(self, uses: Uses) -> Charge:
        taken = tuple(use._replace(cost=self.billable(use[:2], use.cost)) for use in uses)
        for name, key, units in taken:
            self.changed_at[name] = self.model.time
            if units:
                self._add_debt((name, key), units)
        return Charge(taken, self.model.time)

    def _end(self, task: Task, number: int, used: dict[str, int] | None) -> None:
        """End a charge or request. ``used`` replaces estimates, and None refunds everything."""
        self.give_back(task.limits.charges, number, used)

    def keep_slots(self, task: Task) -> list[Charge]:
        """Remove and return the task's charges that occupy a slot."""
        charges = {} if task.limits is None else task.limits.charges
        slots = {name for name, definition in self.definitions.items() if definition.kind == LimitKind.CONCURRENCY}
        return [
            charges.pop(number)
            for number, charge in sorted(charges.items())
            if charge.time is not None and any(use.name in slots for use in charge.uses)
        ]

    def _all_charges(self) -> list[Charge]:
        kept = [charge for overrun in self.model.overruns for charge in overrun.charges]
        return kept + [charge for one in self._tasks() for charge in one.limits.charges.values()]

    def give_back(self, charges: dict[int, Charge] | list[Charge], number: int, used: dict[str, int] | None) -> None:
        charge, now = charges[number], self.model.time
        for name, key, units in charge.uses if charge.is_prefetched else ():  # A rate pays it off only from now on.
            account, value = self.account((name, key)), self.value((name, key))
            if units and value is not None and value.kind is LimitKind.RATE:
                account.debt, account.time = self.debt((name, key), now), now
        del charges[number]
        for name, key, units in charge.uses if charge.time is not None else ():
            self.changed_at[name] = now
            value = self.value((name, key))
            if value is None or value.kind is LimitKind.CONCURRENCY or (used is not None and name not in used):
                continue
            is_period_over = value.kind is LimitKind.QUOTA and charge.time // value.per_ms != now // value.per_ms
            difference = (0 if used is None else self.billable((name, key), used[name])) - units
            if difference and not is_period_over:
                self._add_debt((name, key), difference)

    # ---- task transitions --------------------------------------------------------------------------

    def attach(self, task: Task) -> TaskLimits:
        self.model.choices.queues.add(task.spec.queue)
        task.limits = task.limits or TaskLimits()
        return task.limits

    def _slots(self, task: Task) -> Uses:
        kinds = {name: definition.kind for name, definition in self.definitions.items()}
        return tuple(use for use in task.limits.own if kinds.get(use.name) == LimitKind.CONCURRENCY)

    def pending(self, task: Task) -> None:
        if (state := task.limits) is not None:
            own = self._slots(task) if state.is_resumed else state.own
            state.needed_own = tuple(
                use for use in own if use.name not in {one.name for one in state.request} | state.paid
            )
            state.own_delay = state.paused = None
            self._note_waiting(task)

    def start(self, task: Task) -> None:
        if (state := task.limits) is not None:
            needs = {TASK_CHARGE: state.needed_own, PREPAID_CHARGE: state.request}
            state.charges = {number: self._take(uses) for number, uses in needs.items() if uses}
            state.wake_at, task.wake_ids = None, set()
            if task.batch is None:
                quotas = {name for name, definition in self.definitions.items() if definition.kind == LimitKind.QUOTA}
                state.paid |= quotas & {use.name for use in state.needed_own}

    def refund(self, task: Task) -> None:
        for number in sorted(task.limits.charges) if task.limits else ():
            self._end(task, number, None)
        if task.limits is not None:
            task.limits.paid -= {use.name for use in task.limits.needed_own}

    def stop(self, task: Task, what: str | None) -> None:
        """End a lease. ``what`` is the outcome in the history, which a suspension lacks."""
        if (state := task.limits) is not None:
            for number in sorted(state.charges):
                self._end(task, number, {})
            state.request = ()
            state.paid &= set() if what == "continued" else {use.name for use in state.own}
            if not (task.has_steps and what in (None, "paused", "snoozed", "released", "crashed")):
                state.paid = set(filter(self.model.manifests.limits.get, state.paid))
            state.own_delay = state.own_delay if what == "snoozed" else None
            state.is_resumed = state.is_resumed if what in ("released", "crashed") else what in (None, "paused")

    def interrupt(self, task: Task) -> None:
        """Let a task with steps resume after it has lost its worker."""
        if task.limits is not None and task.limits.own and task.has_steps:
            task.limits.is_resumed = True

    def finish(self, task: Task) -> None:
        if task.limits is not None:
            task.limits = TaskLimits(task.limits.own)

    # ---- steps -------------------------------------------------------------------------------------

    def acquire(self, command: c.LimitsAcquire) -> Any:
        task = self.model.running_task(command.id, command.fence)
        if task is None:
            return AcquireOutcome.STALE
        if task.limits is None or command.number not in task.limits.charges:
            uses = tuple(sorted(uses_from_wire(command.uses)))
            if not uses:
                return AcquireOutcome.WAITING
            held = [use.name for use in self._slots(task)] if task.limits else []
            if any(use.name in held for use in uses):
                return InvalidRequest("")
            self.attach(task).charges[command.number] = Charge(uses, None)
        charge = task.limits.charges[command.number]
        if charge.time is None:
            is_chosen = self.must_start(charge.uses) or self.model.choices.response == AcquireOutcome.GRANTED
            if not (command.may_start and self.may_start(charge.uses) and is_chosen):
                return AcquireOutcome.WAITING
            task.limits.charges[command.number] = self._take(charge.uses)
        return AcquireOutcome.GRANTED

    def _merge(self, task: Task, uses: Uses) -> Uses:
        """Return the task's own limits together with ``uses``. There are too few names to exceed the maximum."""
        kept = [use for use in self.attach(task).own if not self.is_retired(use[:2])]
        return tuple(sorted({use.name: use for use in (*kept, *uses)}.values()))

    def settle(self, item: Settlement) -> int:
        carrier = self.model.batches.carrier(item.id, item.fence) if item.number == TASK_CHARGE else None
        task = carrier or self.model.running_task(item.id, item.fence)
        if task is None:
            return 0
        delay = 0 if item.pause is None else self._pause_for(task, item.number, *item.pause)
        if item.error:
            self.attach(task)
            task.snooze_error = (task.fence, item.error)
        if task.limits is not None and item.number in task.limits.charges:
            is_refunded = item.is_unused or item.pause is not None
            if not is_refunded and task.limits.charges[item.number].time is not None:
                task.limits.pause_count = 0
            if is_refunded and item.number == TASK_CHARGE:
                used = {} if item.is_unused else dict(item.used)
                task.limits.paid -= {use.name for use in task.limits.needed_own if not used.get(use.name)}
            refunds = {use.name: 0 for use in task.limits.charges[item.number].uses if is_refunded}
            self._end(task, item.number, None if item.is_unused else refunds | dict(item.used))
        return delay

    def _pause_for(self, task: Task, number: int, name: str, key: str | None, duration: int) -> int:
        account, state, now = self.account((name, key)), self.attach(task), self.model.time
        state.pause_count += account.paused_until <= now
        account.paused_until = max(account.paused_until, now + min(duration, limits.DAY_MS))
        delay = max(duration, min(duration * 2 ** max(0, state.pause_count - 1), OWN_DELAY_MS_MAX))
        if number == TASK_CHARGE:
            state.own_delay = delay
        for item in self._tasks():
            if item is task or (task.batch is not None and item.batch == task.batch):
                item.limits.paused = (name, key), now + delay
        return delay

    def release(self, task: Task, body: list[Any]) -> None:
        """Apply the outcome LIMITED."""
        model, (adopted, wait) = self.model, body
        items, until, _is_further, *more = wait or [[], None, True]
        if task.cancelling:
            model.waits.wait(task, [items, until, True, *more])
        elif adopted:
            self.attach(task).own = self._merge(task, uses_from_wire(adopted))
            model.release(task, keeps_position=True)
        else:
            request, position, task.pause = model.choices.request(task), task.position, None
            model.waits.wait(task, [items, until if request else 0, True, *more])
            if task.reason == "asleep":
                task.reason, task.limits.request, task.limits.wake_at = None, request, until
                model.to_pending(task, position)

    def drop_request(self, task: Task) -> None:
        """Let a pending task start without its step's limits, because another of its waits has ended."""
        task.limits.request, task.limits.wake_at, task.wake_ids = (), None, set()
        self.pending(task)

    # ---- values ------------------------------------------------------------------------------------

    def declare(self, command: c.LimitsDeclare) -> Any:
        if command.session not in self.model.sessions:
            return SessionLost("")
        values = {name: parse_value(kind, text) for name, kind, text in command.declarations}
        if any(self._is_other_kind(name, value.kind) for name, value in values.items()):
            return Conflict("")
        self.declarations[command.session] = values
        for name, value in values.items():
            definition = self._define(name, value.kind)
            if definition.is_removed:
                self._mark_configured(name)
            definition.is_removed, versions = False, definition.versions
            versions += [] if value in versions else [value]
        self._choose_versions()
        return None

    def _define(self, name: str, kind: str) -> Definition:
        if name in self.definitions and self.definitions[name].kind != kind:
            self._delete(name)
        return self.definitions.setdefault(name, Definition(kind))

    def _delete(self, name: str) -> None:
        del self.definitions[name]
        for other in [other for other in self.accounts if other[0] == name]:
            self.accounts[other].debt = Fraction(0)

    def retire(self, name: str) -> None:
        if name in self.definitions:
            self._mark_configured(name)
            self.definitions[name].is_removed = True

    def _wake_rejected(self, id: LimitId) -> None:
        for task in sorted(self._tasks(), key=lambda task: task.id):
            paused, until = task.limits.paused or (None, 0)
            if paused == id:
                task.limits.paused, task.limits.pause_count = None, 0
                if task.state is State.SCHEDULED and task.limits.own_delay is not None:
                    task.due = self.model.time
                    self.model.to_pending(task)
                elif task.state is State.WAITING and task.reason == "asleep" and until > self.model.time:
                    self.model.waits.wake(task)

    def on_session_end(self, session: bytes) -> None:
        self.declarations.pop(session, None)
        self._choose_versions()

    def _choose_versions(self) -> None:
        for name, definition in self.definitions.items():
            current = [values.get(name) for values in self.declarations.values()]
            if definition.is_removed and definition.versions:
                self._mark_configured(name)
            definition.versions = [value for value in definition.versions if value in current]
            if definition.versions and definition.declared != definition.versions[-1]:
                self._mark_configured(name)
                definition.declared = definition.versions[-1]

    def _is_other_kind(self, name: str, kind: str, key: str | None = None) -> bool:
        definition = self.definitions.get(name)
        return definition is not None and definition.kind != kind and not (definition.is_retired and key is None)

    def _mark_configured(self, name: str) -> None:
        self.changed_at[name], self.configured_in[name] = self.model.time, self.model.index
        for id, account in self.accounts.items():  # The old rate pays off the debt until now.
            if id[0] == name and (value := self.value(id)) is not None and value.kind is LimitKind.RATE:
                account.debt, account.time = self.debt(id, self.model.time), self.model.time

    def change(self, command: c.LimitChange) -> Any:
        name, key = id = command.name, command.key
        value = parse_value(command.kind, command.value) if command.change == "set" else None
        if value is not None and self._is_other_kind(name, value.kind, key):
            return Conflict("")
        if command.change == "pause" and not 1 <= command.duration_ms <= limits.DAY_MS:
            return InvalidRequest("")
        account, whole = self.account(id), self.account((name, None))
        is_in_use = self.waiting((name, None)) or account.override or account.paused_until or whole.paused_until
        if name not in self.definitions and not (is_in_use if value is None else key is None):
            return NotFound("")
        self._mark_configured(name)
        if command.change == "pause":
            account.paused_until = max(account.paused_until, self.model.time + command.duration_ms)
        elif command.change == "resume":
            self.accounts[id] = Account(account.override)
            self._wake_rejected(id)
        elif key is not None:
            account.override = value
        elif value is not None:
            self._define(name, value.kind).override = value
        elif definition := self.definitions.get(name):
            if not definition.versions and name not in self.model.manifests.limits:
                self._delete(name)
            elif not definition.versions and definition.override is None:
                self.retire(name)
            definition.override = None
        return None

    # ---- comparison --------------------------------------------------------------------------------

    def check(self, txn: ReadTxn) -> None:
        """Compare the views of all limits and keys with the model."""
        now = self.model.time
        needed = {use.name for task in self._tasks() if task.state is State.PENDING for use in task.limits.needs}
        listed = [view["name"] for view in limit_views.list_limits(txn, now)]
        assert listed == sorted(needed | self.definitions.keys())
        for id in {(name, None) for name in listed} | {id for id in self.accounts if id[0] in listed}:
            view = limit_views.read_limit(txn, id[0], now, id[1])
            expected, actual = self._view(id), view if id[1] is None else view["keys"][0]
            assert {name: actual[name] for name in expected} == expected, (
                f"{id}\n  shows  {actual}\n  wanted {expected}"
            )

    def _view(self, id: LimitId) -> dict[str, Any]:
        value, now = self.value(id), self.model.time
        paused_until = max(self.account(id).paused_until, self.account((id[0], None)).paused_until)
        has_debt = value is not None and value.kind is not LimitKind.CONCURRENCY
        return {
            "value": value and str(value),
            "used": math.ceil(self.debt(id, now)) if has_debt else self.running(id),
            "running": self._running_with_keys(id),
            "waiting": self.waiting(id),
            "paused_until_ms": paused_until if paused_until > now else None,
            "is_open": self.is_open(id, now),
        }


def earned(rate: LimitValue, elapsed_ms: int) -> Fraction:
    return (rate.units - (0 if rate.burst else burst(rate))) * Fraction(elapsed_ms, rate.per_ms)


def burst(rate: LimitValue) -> Fraction:
    """Return the highest debt at which a rate is open."""
    share = min(max(Fraction(100, rate.per_ms), Fraction(1, 60)), Fraction(1, 10))
    return Fraction(rate.burst - 1) if rate.burst else Fraction(int(rate.units * share * 10**6), 10**6)


def needs_of(task: Task) -> Uses:
    return () if task.limits is None else task.limits.needs


def open_requests(task: Task) -> list[Uses]:
    charges = {} if task.limits is None else task.limits.charges
    return [charge.uses for _number, charge in sorted(charges.items()) if charge.time is None]


def waits_for_step(task: Task) -> bool:
    """Return whether the task is pending with the limits of a step, so that its other waits can still end."""
    return task.state is State.PENDING and task.limits is not None and bool(task.limits.request)


def lane_of(task: Task) -> object:
    """Return what is equal among the tasks that never wait for each other's head starts."""
    names = frozenset((name, key is None) for name, key, _cost in needs_of(task))
    return task.spec.queue, task.lane, names
