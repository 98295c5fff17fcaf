"""Decides when and how the leader ends an attempt whose timeout is due.

After an outage, timeouts are postponed, so that workers can deliver the results that were ready in time.

The broker cannot tell when a result was ready. It relies on workers that report nothing after a timeout
(``Feature.TIMEOUTS``). Timers fire in order, so the grace period ends as soon as any other worker's attempt is overdue.
Otherwise the partial result of that worker's interrupted handler could be accepted.
"""

from collections.abc import Callable
from typing import Final

import attrs

from tq.broker.core.periodic import Propose
from tq.broker.leader.leases import LeaseTable
from tq.broker.leader.services.expire_leases import end_leases
from tq.broker.replica.replica import Replica
from tq.model.enums import Feature
from tq.statemachine.commands import Advance, Command, Timer
from tq.statemachine.table_scan import scan_range
from tq.statemachine.tasks.task import Task, unpack
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.tables import Table

GRACE_MS_MAX: Final = 10_000
STALL_MS: Final = 1_000  # If a timer is this late, the leader's process was paused.
_PAGE_ROWS: Final = 16


class TimeoutGrace:
    """The grace period after the latest election or pause. All times are log times."""

    def __init__(self, replica: Replica, leases: LeaseTable) -> None:
        self._replica = replica
        self._leases = leases
        self._started_ms = self._until_ms = 0
        self._unchecked_key = b""  # Each timer is checked only once, when it becomes due.
        self._is_needed = False  # Whether an attempt from before the outage has become overdue.

    def start(self) -> None:
        self._started_ms = self._replica.log_time.now_ms()
        # A timed-out attempt's lease is no longer renewed. If it expired first, the timeout would count as a crash.
        self._until_ms = self._started_ms + min(GRACE_MS_MAX, self._leases.lease_ms // 2, self._leases.session_ms // 2)
        self._unchecked_key, self._is_needed = bytes([Timer.TIMEOUT]), False

    def postpone(self, due_ms: int) -> int:
        """Return when timeouts must fire or be checked again, given that the earliest one is due at ``due_ms``."""
        now_ms = self._replica.log_time.now_ms()
        was_paused = max(due_ms, self._until_ms) < now_ms - STALL_MS
        if was_paused and self._started_ms < due_ms:  # A timer starts at most one grace period.
            self.start()
        if not due_ms <= now_ms < self._until_ms:
            return due_ms
        next_ms = self._check_due_timers(now_ms)
        return next_ms if self._is_needed else due_ms

    def _check_due_timers(self, now_ms: int) -> int:
        """Check the attempts that have become overdue. Return when the next one does, or when the grace period ends."""
        txn = self._replica.txn
        _start, stop = keys.timers_until(Timer.TIMEOUT, self._until_ms)
        for key, _ in scan_range(txn, Table.TIMERS, self._unchecked_key, stop, _PAGE_ROWS):
            _kind, due_ms, id = keys.TIMER.unpack(key)
            if due_ms > now_ms:
                return int(due_ms)
            raw = txn.get(Table.TASKS, id)
            assert raw is not None
            task = unpack(id, raw)
            if Feature.TIMEOUTS not in self._leases.sessions[task.session].types:
                self._until_ms = now_ms
                break
            self._is_needed |= task.started_ms < self._started_ms
            self._unchecked_key = keys.after(key)
        return self._until_ms


# ---- Lost attempts ----
#
# Counts a crash instead of a timeout if an attempt's worker or child process is gone when its timeout is due.
#
# The attempt ends at the same moment as it would otherwise, so a short timeout still gives a fast failover. The leader
# only chooses between existing commands, so this needs no log format.


@attrs.frozen(eq=False)
class LostAttempts:
    """Proposes the timer service's commands, unless a command would time out lost attempts.

    It then ends those attempts instead, and the timer service repeats its command for the remaining ones.
    """

    _replica: Replica
    _leases: LeaseTable
    _propose: Propose

    def __call__(self, command: Command, operations: int, size: int, done: Callable[[object, int], None]) -> None:
        if isinstance(command, Advance) and command.kind == Timer.TIMEOUT:
            overdue = self._read_overdue(command.limit)
            if lost := [[task.id, task.fence] for task in overdue if self._counts_as_crash(task)]:
                end_leases(self._leases, self._propose, lost, done)
                return
            # The entry gets its time later, when attempts that were not checked can be overdue too.
            command = attrs.evolve(command, limit=max(1, len(overdue)))
        self._propose(command, operations, size, done)

    def _read_overdue(self, limit: int) -> list[Task]:
        txn = self._replica.txn
        start, stop = keys.timers_until(Timer.TIMEOUT, self._replica.log_time.now_ms())
        return [queries.load_task(txn, key[keys.TIMER_ID]) for key, _ in txn.scan(Table.TIMERS, start, stop, limit)]

    def _counts_as_crash(self, task: Task) -> bool:
        """Return whether an attempt has crashed. A lost worker does not kill a task that would survive a timeout."""
        if self._leases.has_crashed(task.fence):
            return True
        is_last_crash = task.crashes + 1 >= self._replica.machine.settings.crashes_max
        return self._leases.is_lost(task.fence) and not (is_last_crash and task.attempt < task.attempts_max)
