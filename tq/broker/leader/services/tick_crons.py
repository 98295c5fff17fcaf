"""Leader only: when the time of a schedule has come, propose its run, with the time after it.

This is the one place that knows what an expression and a time zone mean (``tq/model/cron.py``); the state has numbers
only, and acts on what is proposed if it means the schedule as it is (``tq/statemachine/schedules/crons.py``). So
nothing has to be remembered here, and two nodes that both believe they lead do no harm.

*Missed* is a run that is later than the grace of its schedule: nobody led, or the cluster was down. Of those the last
one is made up for, or none, or all; the others are counted. However late a schedule is, and whatever its grace, no more
than CRON_MISSED_MAX runs follow each other at once.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Callable
from typing import Final

from tq import limits
from tq.broker.core.context import NodeContext
from tq.broker.core.periodic import Propose
from tq.broker.replica.replica import Replica
from tq.errors import Backpressure, InvalidRequest, NotLeader, TqError
from tq.model import cron
from tq.statemachine.commands import CronMove, CronTick, Timer
from tq.statemachine.schedules.crons import MOVED, REJECTED, Schedule, list_due
from tq.statemachine.views import queries
from tq.system import Random

COMMAND_BYTES: Final = 512  # beside its task
OPERATIONS: Final = 2  # a new task, and one that is cancelled
DUE_TIMES_PER_COMMAND: Final = 500  # times that are looked at for a proposal
CATCH_UP_RUNS: Final = {"once": 1, "skip": 0, "all": limits.CRON_MISSED_MAX}


class CronService:
    def __init__(self, context: NodeContext, replica: Replica, propose: Propose) -> None:
        self._replica = replica
        self._random = context.random
        self._propose = propose
        self._log = context.log
        self._checked_index = -1
        self._first_due_ms: float = 0
        self._in_flight: set[str] = set()
        self._unreadable: dict[str, int] = {}  # revisions, by name
        self._missed_counts: dict[str, int] = {}  # by name, while there are more to be counted

    def run_once(self) -> None:
        if self.wait_ms() > 0:
            return
        now_ms = self._replica.log_time.now_ms()
        for one in list_due(self._replica.txn, now_ms, limits.CRON_SLICE + len(self._unreadable)):
            if one.name in self._in_flight or self._unreadable.get(one.name) == one.revision:
                continue
            try:
                command = next_cron_command(one, now_ms, _new_task_id(now_ms, self._random))
            except InvalidRequest as error:  # another leader could read it
                self._unreadable[one.name] = one.revision
                self._log.error(
                    "schedule is not running because this node cannot parse its expression or time zone",
                    name=one.name,
                    error=error.message,
                )
                continue
            try:
                self._propose(command, OPERATIONS, COMMAND_BYTES + len(one.plan.task), self._make_callback(command))
            except (Backpressure, NotLeader):
                return  # the next look tries again
            self._in_flight.add(one.name)

    def wait_ms(self) -> float:
        """Until the first time of all."""
        index, txn = self._replica.applied_index, self._replica.txn
        if index != self._checked_index:  # only an applied entry changes it
            first_ms = queries.next_due_ms(txn, Timer.CRON, self._replica.machine.settings)
            self._first_due_ms = math.inf if first_ms is None else first_ms
            self._checked_index = index
        return max(0, self._first_due_ms - self._replica.log_time.now_ms())

    def _make_callback(self, command: CronTick | CronMove) -> Callable[[object, int], None]:
        def done(answer: object, _index: int) -> None:
            self._in_flight.discard(command.name)
            if answer == MOVED and isinstance(command, CronMove):
                self._missed_counts[command.name] = self._missed_counts.get(command.name, 0) + command.missed
            if isinstance(command, CronTick) or command.next is None or command.next > self._replica.log_time.now_ms():
                missed = self._missed_counts.pop(command.name, 0)
                if missed:
                    self._log.warning("schedule missed runs", name=command.name, missed=missed)
            if answer == REJECTED:
                self._log.warning("scheduled run was rejected. Run `tq cron list` for the reason", name=command.name)
            if not self._in_flight and not isinstance(answer, TqError):
                self.run_once()

        return done


def next_cron_command(one: Schedule, now_ms: int, id: bytes) -> CronTick | CronMove:
    """What is to happen to a schedule that is due. Raises InvalidRequest: this node does not know its time zone."""
    plan, time_ms = one.plan, one.next_ms
    assert time_ms is not None
    times = cron.get_timetable(plan.expression, plan.zone, plan.start_ms, plan.end_ms)
    if not one.is_next_known:
        return CronMove(one.name, one.revision, time_ms, times.next_after(time_ms), 0)
    leap = times.skip_ahead(time_ms, now_ms, DUE_TIMES_PER_COMMAND)
    if leap is not None:
        return CronMove(one.name, one.revision, time_ms, *leap)
    come = [time_ms]
    next_ms = times.next_after(time_ms)
    while next_ms is not None and next_ms <= now_ms and len(come) < DUE_TIMES_PER_COMMAND:
        come.append(next_ms)
        next_ms = times.next_after(next_ms)
    missed = bisect.bisect_left(come, now_ms - plan.grace_ms)
    is_one_due = missed < len(come) or (next_ms is not None and next_ms <= now_ms)
    made_up_for = 0 if plan.misfire == "once" and is_one_due else CATCH_UP_RUNS[plan.misfire]
    left_out = max(missed - made_up_for, len(come) - limits.CRON_MISSED_MAX)
    if left_out > 0:
        return CronMove(one.name, one.revision, time_ms, [*come, next_ms][left_out], left_out)
    return CronTick(one.name, one.revision, time_ms, [*come, next_ms][1], id)


def _new_task_id(now_ms: int, random: Random) -> bytes:
    """UUIDv7, as clients make them: tasks are listed in the order of their ids."""
    chance = int.from_bytes(random.bytes(10), "big")
    return (now_ms << 80 | 7 << 76 | (chance >> 62 & 0xFFF) << 64 | 2 << 62 | chance & (1 << 62) - 1).to_bytes(
        16, "big"
    )


assert limits.CRON_MISSED_MAX < DUE_TIMES_PER_COMMAND
