"""A cached summary of all queues, which serves QUEUES, STATS and ``/metrics``.

Reading one queue takes several lookups, there can be thousands of queues, and ten browsers may poll every second. A
queue is therefore read again only after an entry has changed it, or if limits can block its tasks. All callers share
one summary that is at most a second old. It is refreshed immediately if only a few queues have changed, or if a caller
has seen a later index.

A refresh runs in chunks. Every waiting caller advances it, so it never depends on a client that has disconnected.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Final, cast
from uuid import UUID

import attrs
from sortedcontainers import SortedDict

from tq.broker.replica.replica import Replica
from tq.errors import InvalidRequest
from tq.model import cbor, cron
from tq.model.enums import STATE_NAMES
from tq.model.views import BlockedScheduleView, BlockedView, QueueView, count_in_state
from tq.statemachine.apply import StateMachine
from tq.statemachine.attempts import history
from tq.statemachine.blockers.counts import count_blocked
from tq.statemachine.blockers.oldest import OldestBlocked
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.limits.gates import Gates
from tq.statemachine.schedules import crons
from tq.statemachine.schedules.crons import Schedule, find_blocking_run
from tq.statemachine.tasks.task import Task
from tq.statemachine.views import queries, queue_load
from tq.statemachine.views.queue_load import count_running_calls
from tq.statemachine.views.task_findings import Findings, scan_findings
from tq.store.txn import ReadTxn
from tq.system import Clock

SEARCH_KEYS_MIN: Final = 32
SEARCH_KEYS_MAX: Final = 1_000
SEARCH_KEYS_PER_S: Final = 100
"""The pace of the searches for the oldest blocked tasks, shared by all queues."""
PEAK_MS: Final = 120_000
"""How long a queue's highest number of running tasks is remembered. It spans several scrapes."""
CACHE_MS: Final = 1_000
IMMEDIATE_REFRESH_QUEUES_MAX: Final = 50
ROWS_PER_CHUNK: Final = 500
PAGE_ROWS: Final = 100


@attrs.frozen
class QueueSummary:
    """The state of all queues, sorted by name.

    Attributes:
        generation: The number of the refresh that produced this summary.
        start_index: The summary includes all entries up to this index.
        index: The summary includes no entry after this index.
        rows: One row per queue, as ``queries.queue_pages`` returns them.
        encoded_rows: The same rows as CBOR.
    """

    generation: int
    start_index: int
    created_ms: int
    index: int
    rows: Sequence[QueueView]
    encoded_rows: Sequence[bytes]

    def pages(self) -> Iterator[Sequence[QueueView]]:
        """Yield the rows in small pages, so that the caller can let other work run between pages."""
        for start in range(0, len(self.rows), PAGE_ROWS):
            yield self.rows[start : start + PAGE_ROWS]


class QueueSummaryCache:
    """A cache of the state of all queues, which rereads only the queues that have changed."""

    def __init__(self, replica: Replica, clock: Clock) -> None:
        self._applier = replica.applier
        self._log_time = replica.log_time
        self._clock = clock
        # The state machine that the cached rows come from. A snapshot replaces it.
        self._machine: StateMachine | None = None
        self._changed_queues = set[int]()  # The numbers of the queues that must be read again.
        self._names: dict[int, str] = {}  # The name of each cached queue, by number.
        # (row, row as CBOR) by queue name. The age of the oldest ready task is 0 here, and each refresh fills it in.
        self._queues: SortedDict = SortedDict()
        self._blocked = BlockedTasks()
        self._schedules = BlockedSchedules()
        self._findings = TaskFindings()
        self._batched: set[str] = set()  # The manifests' batch types, which every change of a manifest replaces.
        self._fallback_workers: object = {}  # Those that the cached rows take into account.
        self._refresh_count = 0  # The number of refreshes that have started.
        # The latest summary. The initial one is empty, and counts as stale.
        self._summary = QueueSummary(generation=0, start_index=-1, created_ms=0, index=-1, rows=(), encoded_rows=())
        self._refresh_job: Iterator[None] | None = None

    def get(self, min_index: int = 0) -> Generator[None, None, QueueSummary]:
        """Return a recent summary of all queues that reflects the log up to the applied entry ``min_index``.

        A stale summary is refreshed first. The refresh is a generator that all waiting callers share. Each caller
        advances it by one step and then yields, so that other work can run.
        """
        refresh_count_at_start = self._refresh_count
        # A summary's ``generation`` is the number of the refresh that produced it. A summary from a refresh that
        # started during this call is accepted even if it is stale again. Otherwise, constant changes could keep the
        # caller here forever.
        while self._refresh_job is not None or (
            self._summary.generation <= refresh_count_at_start and self._is_stale(min_index)
        ):
            if self._refresh_job is None:
                self._refresh_job = self._refresh()
            try:
                next(self._refresh_job)
            except StopIteration:
                self._refresh_job = None
            else:
                yield
        return self._summary

    def _is_stale(self, min_index: int) -> bool:
        """Return whether the cached summary must be refreshed before it is returned to a caller.

        It must be refreshed if it may not reflect the log entry ``min_index``, or if it is at least ``CACHE_MS`` old. A
        younger summary is also refreshed if entries were applied since, provided that few queues have changed, because
        the refresh is then cheap.
        """
        summary = self._summary
        if summary.start_index < min_index or self._clock.monotonic_ms() - summary.created_ms >= CACHE_MS:
            return True
        return (
            summary.start_index < self._applier.applied_index
            and len(self._collect_changed_queues()) <= IMMEDIATE_REFRESH_QUEUES_MAX
        )

    def _collect_changed_queues(self) -> set[int]:
        """Return the numbers of the queues that have changed since the last refresh started."""
        machine = self._applier.machine
        # Installing a snapshot replaces the state machine, which invalidates the whole cache. The new state machine
        # reports all of its queues as changed, so they are all read again.
        if machine is not self._machine:
            self._machine = machine
            self._changed_queues.clear()
            self._names.clear()
            self._queues.clear()
            self._schedules = BlockedSchedules()
            self._findings = TaskFindings()
            self._blocked = BlockedTasks()
        if (batched := machine.manifests.batched) is not self._batched and (batched or self._batched):
            self._batched = batched
            self._changed_queues.update(self._names)
        if machine.fallbacks.workers != self._fallback_workers:
            self._fallback_workers = machine.fallbacks.workers
            self._changed_queues.update(self._names)
        self._changed_queues |= machine.take_changed_queues() | self._blocked.limited_queues
        return self._changed_queues

    def _refresh(self) -> Iterator[None]:
        self._refresh_count += 1
        generation, start_index, created_ms = (
            self._refresh_count,
            self._applier.applied_index,
            self._clock.monotonic_ms(),
        )
        changed_queues = sorted(self._collect_changed_queues())
        self._changed_queues.clear()
        machine = self._machine
        for _ in self._read_queues(changed_queues):
            yield
            if self._applier.machine is not machine:
                return  # The state machine was replaced during the yield, so the next refresh reads all queues.
        index, now_ms = self._applier.applied_index, self._log_time.now_ms()
        rows: list[QueueView] = []
        encoded_rows: list[bytes] = []
        for row, encoded in self._queues.values():
            since_ms = row["oldest_ready_ms"]
            if since_ms is not None:
                age_ms = max(0, now_ms - since_ms)
                row = row.copy()
                row["oldest_ready_age_ms"] = age_ms
                # Patch the CBOR instead of encoding the whole row again. Its last byte is the age, which was encoded as
                # 0.
                encoded = encoded[:-1] + cbor.dumps_uint(age_ms)
            rows.append(row)
            encoded_rows.append(encoded)
            if len(rows) % ROWS_PER_CHUNK == 0:
                yield
        self._summary = QueueSummary(generation, start_index, created_ms, index, rows, encoded_rows)

    def _read_queues(self, queues: list[int]) -> Iterator[None]:
        """Replace the cached rows of these queues and of those whose schedules or findings may have changed."""
        previously_blocked = self._schedules.by_queue
        yield from self._schedules.advance(self._applier.txn, self._log_time.now_ms())
        if self._schedules.by_queue is not previously_blocked:
            queues = sorted({*queues, *(self._names.keys() & {*previously_blocked, *self._schedules.by_queue})})
        earlier = self._findings.by_queue
        txn = self._applier.txn
        workers = Workers(txn, fallbacks=self._applier.machine.fallbacks)
        yield from self._findings.refresh(txn, self._clock.monotonic_ms(), self._log_time.now_ms(), workers)
        if (findings := self._findings.by_queue) != earlier:
            queues = sorted({*queues, *(self._names.keys() & {*earlier, *findings})})
        for queue in queues:
            self._queues.pop(self._names.pop(queue, None), None)
        # With a current time of 0, each oldest task's age is computed as 0. The real ages are filled in by `_refresh`.
        for page in queries.queue_pages(self._applier.txn, 0, queues):
            for queue, counts in page:
                pending = count_in_state(counts, "pending")
                machine, txn = self._applier.machine, self._applier.txn
                batch_size = partial(machine.batch_size, counts["name"]) if self._batched else None
                gates = machine.gates(self._log_time.now_ms())
                blocked = self._blocked.measure(txn, queue, pending, counts["running"], gates, batch_size)
                if self._batched and (running := counts["running"]) > 1:
                    sessions = [session for session in machine.batch_sessions() if counts["name"] in session.queues]
                    if (calls := count_running_calls(txn, queue, running, sessions)) < running:
                        blocked["running_calls"] = calls
                if machine.fallbacks.workers:
                    _separate_fallback_tasks(machine, txn, queue, gates, counts, blocked)
                if schedules := self._schedules.by_queue.get(queue):
                    blocked["blocked_schedules"] = schedules
                # In this order, the age remains the last field.
                row = cast(QueueView, {**blocked, **findings.get(queue, {}), **counts})
                self._names[queue] = row["name"]
                self._queues[row["name"]] = row, cbor.dumps(row)
                if queue in self._blocked.limited_queues or "running_calls" in row:
                    yield
            yield
        for removed in self._blocked.limited_queues.difference(self._names):
            self._blocked.forget(removed)


def _separate_fallback_tasks(
    machine: StateMachine, txn: ReadTxn, queue: int, gates: Gates, counts: QueueView, blocked: BlockedView
) -> None:
    """Add the counts of the fallback workers' tasks to ``blocked``, and remove their types from ``counts``."""
    ready, reserved_types = queue_load.count_fallback_ready(machine, queue, gates)
    if ready := min(ready, count_in_state(counts, "pending") - blocked.get("blocked", 0)):
        blocked["fallback_ready"] = ready
    if counts["running"] and (running := queue_load.count_fallback_running(machine, txn, queue)):
        blocked["fallback_running"] = min(running, counts["running"])
    counts["ready_types"] = [type_ for type_ in counts["ready_types"] if type_ not in reserved_types]


@attrs.define
class _Search:
    oldest: OldestBlocked
    searched_ms: int


@attrs.frozen
class _Peak:
    running: int
    seen_ms: int


class BlockedTasks:
    """Measures each queue's blocked tasks.

    Attributes:
        limited_queues: The queues that must be measured again even if they have not changed, because a limit can open
            with time or through another queue.
    """

    def __init__(self) -> None:
        self.limited_queues: set[int] = set()
        self._searches: dict[int, _Search] = {}
        self._peaks: dict[int, _Peak] = {}

    def measure(
        self,
        txn: ReadTxn,
        queue: int,
        pending: int,
        running: int,
        gates: Gates,
        batch_size: Callable[[int], int] | None,
    ) -> BlockedView:
        """Return the fields about blocked tasks for a queue's row, which shows ``pending`` tasks."""
        now_ms = gates.now_ms
        peak = self._peaks.get(queue)
        if peak is None or running >= peak.running or now_ms - peak.seen_ms > PEAK_MS:
            peak = _Peak(running, now_ms)
        blocked = count_blocked(txn, queue, gates, batch_size, peak.running) if pending else None
        view: BlockedView = {}
        if batch_size is not None and blocked is not None and blocked.ready_calls < pending - blocked.tasks:
            view["ready_calls"] = blocked.ready_calls
        if blocked is None or not blocked.is_limited:
            self.forget(queue)
            return view
        self.limited_queues.add(queue)
        self._peaks[queue] = peak
        if not blocked.tasks:
            return view
        # The row may have been read a few log entries earlier.
        view["blocked"] = min(blocked.tasks, pending)
        search = self._searches.get(queue) or self._searches.setdefault(queue, _Search(OldestBlocked(queue), 0))
        due_keys = min((now_ms - search.searched_ms) * SEARCH_KEYS_PER_S // 1000, SEARCH_KEYS_MAX)
        search.searched_ms = now_ms
        keys_max = max(SEARCH_KEYS_MIN, due_keys // len(self._searches))
        oldest, stalled = search.oldest.search(txn, gates, blocked.lines, keys_max)
        if oldest is not None:
            view["oldest_blocked_id"], view["oldest_blocked_age_ms"] = oldest.id, max(0, now_ms - oldest.since_ms)
            view["oldest_stalled_id"] = None if stalled is None else stalled.id
            view["oldest_stalled_age_ms"] = 0 if stalled is None else max(0, now_ms - stalled.since_ms)
        return view

    def forget(self, queue: int) -> None:
        self.limited_queues.discard(queue)
        self._searches.pop(queue, None)
        self._peaks.pop(queue, None)


# ---- Task findings ----
# Repeats the search for unfinished tasks that need an operator, at a pace that limits its share of the CPU.

REST_PER_PAGE_MS: Final = 100


class TaskFindings:
    """A cache of the search's result. A search that fits into one page is always repeated.

    Attributes:
        by_queue: The latest result, by queue number.
    """

    def __init__(self) -> None:
        self.by_queue: Findings = {}
        self._due_ms = 0

    def refresh(self, txn: ReadTxn, now_ms: int, log_ms: int, workers: Workers) -> Iterator[None]:
        """Search again if that is due, and yield between pages."""
        if now_ms < self._due_ms:
            return
        findings: Findings = {}
        self._due_ms = now_ms
        for _ in scan_findings(txn, log_ms, findings, workers):
            self._due_ms += REST_PER_PAGE_MS
            yield
        self.by_queue = findings


# ---- Blocked schedules ----
# Finds the schedules that start no runs because an earlier run is unfinished.
#
# The result is derived from the stored state, so it survives a failover even if the next run is a day away. The scan is
# paced, so that its cost does not depend on the number of schedules.
#
# A schedule appears in ``tq_schedule_blocked_seconds`` once a due run could not start. The overview and ``tq doctor``
# report it once two could not, or sooner if the blocking run is old or is being retried. That report is a note, so the
# exit code stays the same.

PAGE_SCHEDULES: Final = 10
PAGE_INTERVAL_MS: Final = 100
PAGES_MAX: Final = 100
REPORTED_PER_QUEUE_MAX: Final = 20


class BlockedSchedules:
    """A continuous scan of all schedules.

    Attributes:
        by_queue: The result of the last complete scan, by queue number.
    """

    def __init__(self) -> None:
        self.by_queue: dict[int, list[BlockedScheduleView]] = {}
        self._found: dict[int, list[BlockedScheduleView]] = {}
        self._last_id = b""
        self._scanned_ms = 0

    def advance(self, txn: ReadTxn, now_ms: int) -> Iterator[None]:
        """Check the pages that are due, but at least one, and yield between them."""
        due_pages, self._scanned_ms = (now_ms - self._scanned_ms) // PAGE_INTERVAL_MS, now_ms
        for _ in range(max(1, min(due_pages, PAGES_MAX))):
            page = crons.list_after(txn, self._last_id, PAGE_SCHEDULES)
            for schedule in page:
                if (run := find_blocking_run(txn, schedule)) and (view := _describe(txn, schedule, run, now_ms)):
                    self._add(run.queue, view)
            if len(page) < PAGE_SCHEDULES:
                self.by_queue, self._found, self._last_id = self._found, {}, b""
                return
            self._last_id = page[-1].id
            yield

    def _add(self, queue: int, view: BlockedScheduleView) -> None:
        views = self._found.setdefault(queue, [])
        views.append(view)
        # Suspended runs fire no alert, so they must not displace those that do.
        views.sort(key=lambda view: (view["state"] == "waiting", -view["age"]))
        del views[REPORTED_PER_QUEUE_MAX:]


def _describe(txn: ReadTxn, schedule: Schedule, run: Task, now_ms: int) -> BlockedScheduleView | None:
    """Describe how an unfinished run blocks its schedule, or return None if no other run has become due since."""
    plan, next_ms = schedule.plan, schedule.timer_ms
    if next_ms is None:
        return None
    try:
        times = cron.get_timetable(plan.expression, plan.zone, plan.start_ms, plan.end_ms)
    except InvalidRequest:  # The cron service logs this.
        return None
    first_ms = times.next_after(run.created_ms)
    if first_ms is None or first_ms >= next_ms:
        return None
    second_ms = times.next_after(first_ms)
    return {
        "name": schedule.name,
        "run": str(UUID(bytes=run.id)),
        "state": STATE_NAMES[run.state],
        "age": max(0, now_ms - run.created_ms) / 1000,
        "is_repeated": second_ms is not None and second_ms < next_ms,
        "is_retrying": run.attempt > 1 or history.is_in_backoff(txn, run),
    }
