"""A cache of the failed tasks, grouped by error, which serves FAILURES and ``/metrics``."""

from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import Any, Final

import attrs

from tq.auth.permissions import QueueScope
from tq.broker.replica.replica import Replica
from tq.broker.stats.rollbacks import Completions
from tq.errors import InvalidRequest
from tq.model import cron
from tq.model.enums import FINAL_STATES
from tq.protocol import messages as m
from tq.statemachine.apply import StateMachine
from tq.statemachine.schedules import crons
from tq.statemachine.tasks.task import read_task
from tq.statemachine.views.failures import STEP_MS, Failure, FailureGroup, FailureSearch
from tq.store.txn import ReadTxn
from tq.system import Clock

CACHE_MS: Final = 5_000
IMMEDIATE_REFRESH_TASKS_MAX: Final = 200
"""A search of this many tasks is cheap enough to repeat after any change, so a small queue or a test sees no delay."""
TREND_BUCKETS: Final = 12
"""The number of time buckets in each row's trend. Together they cover the last hour."""
PAGES_PER_SCRAPE: Final = 100
"""A scrape must not time out, so a longer search is spread over several. A page takes about a millisecond."""
_ALL_FIELDS: Final = m.Failures(0, *[True] * m.Failures.LATER)


class FailureCache:
    """Repeats the search for failures when its result is requested and outdated."""

    def __init__(self, replica: Replica, completions: Completions, clock: Clock) -> None:
        self._replica = replica
        self._completions = completions
        self._clock = clock
        self._search: FailureSearch | None = None
        self._expires_ms = self._index = 0
        # The search that scrapes are advancing, and the state machine that it reads. A snapshot replaces the latter.
        self._scrape_job: tuple[StateMachine, Iterator[None]] | None = None

    def get(self, visible: QueueScope, request: m.Failures) -> Generator[None, None, tuple[list[dict[str, Any]], bool]]:
        """Return a row for each group in the visible queues, and whether the search has covered all failed tasks."""
        if self._is_outdated():
            yield from self._refresh()
        assert self._search is not None
        return self._build_rows(self._search, visible, request), self._search.is_complete

    def get_for_scrape(self, visible: QueueScope) -> Generator[None, None, list[dict[str, Any]] | None]:
        """Advance the search by a limited amount, and return the rows of the latest one that has finished, if any."""
        if self._is_outdated():
            machine = self._replica.machine
            # The job is taken out while it runs, so a concurrent scrape never shares it.
            earlier, self._scrape_job = self._scrape_job, None
            job = earlier[1] if earlier is not None and earlier[0] is machine else self._refresh()
            pages = 0
            for _ in islice(job, PAGES_PER_SCRAPE):
                pages += 1
                yield
                if self._replica.machine is not machine:
                    return None
            if pages == PAGES_PER_SCRAPE:
                self._scrape_job = machine, job
        return None if self._search is None else self._build_rows(self._search, visible, _ALL_FIELDS)

    def _is_outdated(self) -> bool:
        if self._search is None or self._clock.monotonic_ms() >= self._expires_ms:
            return True
        is_cheap = len(self._search.next_cache) <= IMMEDIATE_REFRESH_TASKS_MAX
        return is_cheap and self._index < self._replica.applied_index

    def _refresh(self) -> Iterator[None]:
        # Reuse what the previous search read about each task, so that unchanged tasks are not read again.
        search = FailureSearch({} if self._search is None else self._search.next_cache)
        replica, index = self._replica, self._replica.applied_index
        yield from search.run(replica.txn)
        yield from _count_latest_runs(replica.txn, search.groups.values())
        self._completions.mark_only_rollbacks(replica.machine, search.groups.values(), replica.log_time.now_ms())
        self._search, self._expires_ms, self._index = search, self._clock.monotonic_ms() + CACHE_MS, index
        self._scrape_job = None  # Its result would be no newer.

    def _build_rows(self, search: FailureSearch, visible: QueueScope, request: m.Failures) -> list[dict[str, Any]]:
        bucket = self._clock.wall_ms() // STEP_MS
        return [_failure_row(group, bucket, request) for group in search.groups.values() if group.queue in visible]


def _failure_row(group: FailureGroup, current_bucket: int, request: m.Failures) -> dict[str, Any]:
    """Build the response row for a group of tasks that failed with the same error.

    The group counts its failures in time buckets of equal length, in the field ``steps``. The row replaces that field
    with ``lately``, a list of the last ``TREND_BUCKETS`` counts, oldest first. Newer fields are included only if the
    client requested them.
    """
    row = attrs.asdict(group, recurse=False)
    del row["members"], row["unique_hashes"], row["steps"], row["handled_steps"]
    buckets = range(current_bucket - TREND_BUCKETS + 1, current_bucket + 1)
    row["lately"] = [group.steps.get(bucket, 0) for bucket in buckets]
    row["is_retry_unsafe"] = group.held_keys > 0 and not request.handled
    if not request.compensated:
        del row["compensated"]
    if not request.differing:
        del row["differing"], row["other_message"]
    if not request.overtaken:
        del row["overtaken"], row["compensations"], row["latest_runs"], row["rolled_back"], row["has_only_rollbacks"]
    if not request.is_retry_unsafe:
        del row["is_retry_unsafe"]
    if request.handled:
        row["lately_handled"] = [group.handled_steps.get(bucket, 0) for bucket in buckets]
        row["needs_key_filter"] = bool(group.unique_hashes)
    else:
        del row["handled"], row["held_keys"]
    return row


# ---- Schedules whose most recently finished run is dead ----


def _count_latest_runs(txn: ReadTxn, groups: Iterable[FailureGroup]) -> Iterator[None]:
    """Add to each group's ``latest_runs``, which already has its stranded runs. Yield after each schedule."""
    newest: dict[str, tuple[Failure, FailureGroup]] = {}
    for group in groups:
        for failure in group.members:
            if failure.schedule and failure.ended_ms >= newest.get(failure.schedule, (failure,))[0].ended_ms:
                newest[failure.schedule] = failure, group
    for name, (failure, group) in newest.items():
        schedule = crons.find(txn, name)
        if not (failure.is_rolled_back or failure.is_stranded):
            group.latest_runs += schedule is not None and schedule.is_active and _is_latest(txn, schedule, failure)
        yield


def _is_latest(txn: ReadTxn, schedule: crons.Schedule, failure: Failure) -> bool:
    runs = [run for id in schedule.last_ids if id != failure.id and (run := read_task(txn, id)) is not None]
    if any(run.state in FINAL_STATES and run.ended_ms >= failure.ended_ms for run in runs):
        return False
    if failure.id in schedule.last_ids:
        return True
    if schedule.last_ms is None or all(run.id != schedule.last_id for run in runs):
        return False  # The latest run has been purged, so it has finished.
    # A schedule forgets a finished run when it starts the next. The timetable shows whether another came in between.
    plan = schedule.plan
    try:
        next_ms = cron.get_timetable(plan.expression, plan.zone, plan.start_ms, plan.end_ms).next_after(
            failure.ended_ms
        )
    except InvalidRequest:  # The cron service logs this.
        return False
    return next_ms is None or next_ms >= schedule.last_ms
