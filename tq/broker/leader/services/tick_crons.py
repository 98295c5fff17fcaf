"""The leader's cron service: when a schedule is due, it proposes the run together with the next run time.

Cron expressions and time zones are interpreted outside the state machine, which stores only timestamps. It accepts a
command only if that matches the schedule's current revision and due time. This service therefore needs no persistent
state, and two nodes that both consider themselves the leader do no harm.

A run is *missed* if it is later than the schedule's grace period, for example because the cluster had no leader. The
misfire policy catches up on the last missed run, on none, or on all. The others are only counted. However late a
schedule is, at most ``CRON_MISSED_MAX`` runs are submitted in a row.
"""

import bisect
import math
from collections.abc import Callable
from typing import Final
from uuid import UUID

from tq import limits
from tq.broker.core.context import NodeContext
from tq.broker.core.periodic import Propose
from tq.broker.replica.replica import Replica
from tq.errors import Backpressure, InvalidRequest, NotLeader, TqError
from tq.model import cron
from tq.statemachine.commands import CronMove, CronTick, Timer
from tq.statemachine.schedules.crons import MOVED, REJECTED, SKIPPED, Schedule, find, find_blocking_run, list_due
from tq.statemachine.views import queries
from tq.system import Random

COMMAND_BYTES: Final = 512  # Excluding the schedule's task.
OPERATIONS: Final = 2  # A run creates one task and may cancel another.
SKIP_LOG_INTERVAL_MS: Final = limits.HOUR_MS
DUE_TIMES_PER_COMMAND: Final = 500
CATCH_UP_RUNS: Final = {"once": 1, "skip": 0, "all": limits.CRON_MISSED_MAX}
"""The maximum number of missed runs that each misfire policy catches up on."""


class CronService:
    def __init__(self, context: NodeContext, replica: Replica, propose: Propose) -> None:
        self._replica = replica
        self._random = context.random
        self._propose = propose
        self._log = context.log
        self._checked_index = -1  # The applied log index at which ``_first_due_ms`` was read.
        self._first_due_ms: float = 0  # When the earliest schedule is due, by the clock that timestamps log entries.
        self._in_flight: set[str] = set()  # The schedules with a command that is not applied yet.
        self._unreadable: dict[str, int] = {}  # The revision of each schedule that this node cannot parse.
        # The runs that each schedule has skipped. Skipping can take several commands, and the total is logged once.
        self._missed_counts: dict[str, int] = {}
        self._logged_skips: set[str] = set()  # The schedules that have logged an overlap in the current interval.
        self._skip_interval_end_ms = 0

    def run_once(self) -> None:
        """Propose a command for each due schedule that has none in flight."""
        if self.wait_ms() > 0:
            return
        now_ms = self._replica.log_time.now_ms()
        # Schedules that this node cannot parse stay due. Read that many more, so that they do not crowd out the others.
        for schedule in list_due(self._replica.txn, now_ms, limits.CRON_SLICE + len(self._unreadable)):
            if schedule.name in self._in_flight or self._unreadable.get(schedule.name) == schedule.revision:
                continue
            try:
                command = next_cron_command(schedule, now_ms, _new_task_id(now_ms, self._random))
            except InvalidRequest as error:  # An earlier leader accepted it, perhaps with newer time zone data.
                self._unreadable[schedule.name] = schedule.revision
                self._log.error(
                    "schedule is not running because this node cannot parse its expression or time zone",
                    name=schedule.name,
                    error=error.message,
                )
                continue
            try:
                # The second and third arguments estimate how many tasks the command changes, and its size in bytes.
                self._propose(
                    command, OPERATIONS, COMMAND_BYTES + len(schedule.plan.task), self._make_callback(command)
                )
            except Backpressure, NotLeader:
                return  # The next tick tries again.
            self._in_flight.add(schedule.name)

    def wait_ms(self) -> float:
        """Return the time until the earliest schedule is due."""
        index, txn = self._replica.applied_index, self._replica.txn
        if index != self._checked_index:  # Only an applied entry can change the due time.
            first_ms = queries.next_due_ms(txn, Timer.CRON, self._replica.machine.settings)
            self._first_due_ms = math.inf if first_ms is None else first_ms
            self._checked_index = index
        return max(0, self._first_due_ms - self._replica.log_time.now_ms())

    def _make_callback(self, command: CronTick | CronMove) -> Callable[[object, int], None]:
        """Return the function to call when a schedule's command has been applied.

        The command either submits a run (``CronTick``) or skips missed runs (``CronMove``). The function logs skipped
        and rejected runs. Once no command is in flight, it looks for further schedules that are due.
        """

        def done(result: object, _index: int) -> None:
            self._in_flight.discard(command.name)
            # The schedule skipped runs. A long gap takes several commands, so their counts are added up.
            if result == MOVED and isinstance(command, CronMove):
                self._missed_counts[command.name] = self._missed_counts.get(command.name, 0) + command.missed
            # Log the total once the skipping is over: a run was proposed, or no further run is due.
            if isinstance(command, CronTick) or command.next is None or command.next > self._replica.log_time.now_ms():
                missed = self._missed_counts.pop(command.name, 0)
                if missed:
                    self._log.warning("schedule missed runs", name=command.name, missed=missed)
            if result == SKIPPED:
                self._log_skip(command.name)
            if result == REJECTED:
                self._log.warning("scheduled run was rejected. Run `tq cron list` for the reason", name=command.name)
            if not self._in_flight and not isinstance(result, TqError):
                self.run_once()

        return done

    def _log_skip(self, name: str) -> None:
        now_ms, txn = self._replica.log_time.now_ms(), self._replica.txn
        if now_ms >= self._skip_interval_end_ms:
            self._logged_skips.clear()
            self._skip_interval_end_ms = now_ms + SKIP_LOG_INTERVAL_MS
        if name in self._logged_skips or (schedule := find(txn, name)) is None:
            return
        self._logged_skips.add(name)
        run = find_blocking_run(txn, schedule)
        self._log.warning(
            "schedule skipped a run because an earlier run is unfinished, or its unique key is taken",
            name=name,
            run=None if run is None else str(UUID(bytes=run.id)),
            skipped_total=schedule.skipped,
        )


def next_cron_command(schedule: Schedule, now_ms: int, id: bytes) -> CronTick | CronMove:
    """Return the command for a due schedule: a run (``CronTick``), or a skip to a later time (``CronMove``).

    ``id`` is the ID for the task of a run.

    Raises:
        InvalidRequest: This node cannot parse the schedule's expression or time zone.
    """
    plan, time_ms = schedule.plan, schedule.next_ms
    assert time_ms is not None
    times = cron.get_timetable(plan.expression, plan.zone, plan.start_ms, plan.end_ms)
    # A new or resumed schedule stores only the time from which it applies, so compute its first run after that.
    if not schedule.is_next_known:
        return CronMove(schedule.name, schedule.revision, time_ms, times.next_after(time_ms), 0)
    # The runs that a rival may have done are missed, whatever the misfire policy is.
    cover = schedule.cover if schedule.cover is not None and time_ms <= schedule.cover.last_ms else None
    until_ms = now_ms if cover is None else cover.last_ms
    # A schedule that is far behind jumps ahead without listing every missed run.
    jump = times.skip_ahead(time_ms, until_ms, DUE_TIMES_PER_COMMAND)
    if jump is not None:
        new_time_ms, skipped = jump
        return CronMove(schedule.name, schedule.revision, time_ms, new_time_ms, skipped)
    due_times = [time_ms]
    next_ms = times.next_after(time_ms)
    while next_ms is not None and next_ms <= until_ms and len(due_times) < DUE_TIMES_PER_COMMAND:
        due_times.append(next_ms)
        next_ms = times.next_after(next_ms)
    if cover is not None:
        return CronMove(schedule.name, schedule.revision, time_ms, next_ms, len(due_times))
    # The list is sorted, so the missed runs are those before the start of the grace period.
    missed_count = bisect.bisect_left(due_times, now_ms - plan.grace_ms)
    has_timely_run = missed_count < len(due_times) or (next_ms is not None and next_ms <= now_ms)
    # The "once" policy needs no catch-up run if a more recent run is due anyway.
    catch_up_count = 0 if plan.misfire == "once" and has_timely_run else CATCH_UP_RUNS[plan.misfire]
    # Skip the missed runs that the policy does not catch up on, and any that exceed the limit on catching up.
    skipped = max(missed_count - catch_up_count, len(due_times) - limits.CRON_MISSED_MAX)
    run_times = [*due_times, next_ms]  # The last item is None if the schedule has no further run.
    if skipped > 0:
        first_kept_ms = run_times[skipped]
        return CronMove(schedule.name, schedule.revision, time_ms, first_kept_ms, skipped)
    following_run_ms = run_times[1]
    return CronTick(schedule.name, schedule.revision, time_ms, following_run_ms, id)


def _new_task_id(now_ms: int, random: Random) -> bytes:
    """Return a UUIDv7, like the IDs that clients generate, because tasks are listed in the order of their IDs."""
    random_bits = int.from_bytes(random.bytes(10), "big")
    # The layout is 48 bits of time, the version (7), 12 random bits, the variant (2), and 62 random bits.
    return (
        now_ms << 80 | 7 << 76 | (random_bits >> 62 & 0xFFF) << 64 | 2 << 62 | random_bits & (1 << 62) - 1
    ).to_bytes(16, "big")


assert limits.CRON_MISSED_MAX < DUE_TIMES_PER_COMMAND
