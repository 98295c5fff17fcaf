"""Sends a durable task's step records to the broker, which stores them for later runs.

Each task has at most one batch in flight, because the broker accepts only the next record number. Records that are
written meanwhile join that batch if it has not left the process yet, and otherwise form the next one. A step's result
and the next step's start record therefore usually share a request, and neither waits for the other. The methods
may be called from any thread.
"""

from collections.abc import Callable
from typing import Any, Final

from tq import limits
from tq.attempt.checkpoints import create_loop_event
from tq.attempt.interruptible_wait import InterruptibleWait
from tq.attempt.outcomes import NeedsUpgrade, cluster_too_old
from tq.attempt.requests import AppendSteps, RowAdder
from tq.attempt.requests import Row as Row
from tq.attempt.requests import WriteCallback as WriteCallback
from tq.attempt.requests import WriteResult as WriteResult
from tq.attempt.state import AttemptState
from tq.attempt.value_outbox import too_many_values
from tq.errors import StaleFence, TqError, Unsupported
from tq.model import step_record
from tq.model.enums import ReportOutcome
from tq.model.reports import Rejection, ReportStatus
from tq.util.interrupt_safe import new_lock
from tq.verdicts import Fatal, Stopped

BATCH_BYTES: Final = limits.MIB
BATCH_ROWS: Final = 40  # With the rows of other tasks, a request has at most `limits.BATCH_TASKS_MAX`.
JOINING_BYTES_MAX: Final = 64 * limits.KIB  # A larger record waits for the next batch.
Condition = Callable[[], bool]


class MemoryLost(Fatal):
    """The task's step history cannot be stored, so the task must not continue."""

    __module__ = "tq.worker.steps.writing"  # Task errors and step records store this path.


def worker_too_old() -> NeedsUpgrade:
    """Return the exception that postpones a task briefly, so that a newer worker can take it."""
    return NeedsUpgrade(
        "this task's step history was written by a newer version of tq. Upgrade this worker to run the task.",
        seconds=10,
    )


class StepWriter:
    """Batches and sends the step records of one run."""

    def __init__(self, context: AttemptState, on_stored: Callable[[int], None]) -> None:
        """Create a writer that calls ``on_stored`` with the cluster time at which each batch was stored."""
        self.next_number = 0  # The number of the next record, counted across all runs of the task.
        # The exception to raise in the function because records could not be stored, or None.
        self.failure: BaseException | None = None
        self.lock = new_lock()
        self.blocked_callers: set[object] = set()  # One item for each caller that has not resumed from its wait yet.
        self._context = context
        self._on_stored = on_stored
        self._unsent: list[Row] = []
        self._records: list[bytes] = []  # The records of this run, which another call of the function must replay.
        self._batch_times: list[tuple[int, int]] = []  # The length of that list and the cluster time, for each batch.
        self._is_sending = False  # Whether a batch is in flight.
        self._join_batch: RowAdder | None = None  # Adds a record to that batch, if the channel allows that.
        self._batch_rows = 0
        self._stored_ms = 0  # The cluster time at which the latest batch was stored.
        self._time_requests: list[tuple[int, Callable[[int], None]]] = []  # Record numbers, with their callbacks.
        self._has_lost_record = False  # Later records must not be stored without it.
        self._has_gap = False  # Whether the broker has rejected a record that already had a number.
        # `(predicate, callback)` pairs. Each callback is called once its predicate is true.
        self._waiters: list[tuple[Condition, Callable[[], None]]] = []

    def write(self, record: bytes, undo: bytes | None, *, has_progressed: bool) -> None:
        """Queue a step record to be sent to the broker, or set ``failure`` if it is too large.

        ``undo`` is the encoded task that compensates the step, if it has one. ``has_progressed`` tells the broker that
        the record shows progress, which resets the task's attempt count. The caller must hold ``lock``.
        """
        if self._has_gap:  # The broker would reject the record as stale, which would discard the attempt's outcome.
            return
        if len(record) > limits.STEP_LOG_ROW_BYTES_MAX:
            self._fail(
                MemoryLost(
                    f"step {step_record.decode(record).name} ran, but its result is too large to store: "
                    f"{len(record):,} bytes, and the limit is "
                    f"{limits.STEP_LOG_ROW_BYTES_MAX:,}. Store the data elsewhere and return a reference to it."
                )
            )
        else:
            self._unsent.append((record, undo, has_progressed))
            self._records.append(record)
        self._send()  # A prepended record must be sent in either case, because the run waits for it.

    def fail_attempt(self, failure: BaseException) -> None:
        """Fail the attempt with its first failure, but still send queued records. The caller must hold ``lock``."""
        self.failure = self.failure or failure

    def prepend(self, record: bytes) -> None:
        """Queue a record without sending it yet, so that it precedes the next written record in the same batch.

        The caller must hold ``lock``.
        """
        # The record has no compensation task, and does not count as progress.
        self._unsent.append((record, None, False))
        self._records.append(record)

    def list_rows(self, now_ms: int) -> list[list[Any]]:
        """Return this writer's records as ``[cluster time, record]``. Those that are not stored yet get ``now_ms``."""
        rows: list[list[Any]] = []
        for count, time_ms in [*self._batch_times, (len(self._records), now_ms)]:
            rows += [[time_ms, record] for record in self._records[len(rows) : count]]
        return rows

    @property
    def next_unsent_number(self) -> int:
        """The number that the next queued record will have."""
        return self.next_number + len(self._unsent)

    def report_time_of_last_record(self, callback: Callable[[int], None]) -> None:
        """Call ``callback`` with the cluster time at which that record is stored. The caller must hold ``lock``."""
        if self.is_flushed():
            callback(self._stored_ms)
        else:
            self._time_requests.append((self.next_unsent_number - 1, callback))

    def is_flushed(self) -> bool:
        """Return whether every queued record has been stored or has failed."""
        return not self._is_sending and not self._unsent

    def wait_until(self, condition: Condition) -> None:
        """Block until the condition holds, while still letting the worker stop this handler.

        The condition is checked again whenever a step ends or a batch of step records is acknowledged.
        """
        if condition():
            return
        # Cancelling the attempt wakes every wait in this list, so that the worker can stop the thread.
        side_state = self._context.side_state
        waits = side_state.blocked_waits
        waiter = InterruptibleWait()
        waits.append(waiter)
        try:
            self.blocked_callers.add(waiter)
            self.notify_when(condition, lambda: waiter.resolve(None))
            waiter.wait(lambda: side_state.is_abandoned)
        finally:
            waits.remove(waiter)
            self.blocked_callers.discard(waiter)

    async def await_until(self, condition: Condition) -> None:
        """Wait on trio or asyncio until the condition holds.

        The condition is checked again whenever a step ends or a batch of step records is acknowledged.
        """
        if condition():
            return
        event, post = create_loop_event()

        def wake() -> None:
            try:
                post(event.set)
            except RuntimeError:  # The event loop has closed, so nothing is waiting.
                return

        self.blocked_callers.add(wake)
        try:
            self.notify_when(condition, wake)
            await event.wait()
        finally:
            self.blocked_callers.discard(wake)

    def flush(self) -> None:
        """Block until all queued records are stored. Raises the writer's failure if they cannot be."""
        self.wait_until(self.is_flushed)
        if self.failure is not None:
            raise self.failure

    async def aflush(self) -> None:
        """Wait until the broker has stored all queued step records. If it cannot store them, raise that error."""
        await self.await_until(self.is_flushed)
        if self.failure is not None:
            raise self.failure

    def notify_when(self, condition: Condition, callback: Callable[[], None]) -> None:
        """Call ``callback`` once when the condition holds, either immediately or later on any thread.

        Code that changes the condition's inputs must call ``notify_waiters``.
        """
        with self.lock:
            if not condition():
                self._waiters.append((condition, callback))
                return
        callback()

    def notify_waiters(self) -> None:
        """Call the callbacks whose conditions now hold."""
        if not self._waiters:
            return
        with self.lock:
            waiters, self._waiters = self._waiters, []
            ready: list[tuple[Condition, Callable[[], None]]] = []
            for waiter in waiters:
                (ready if waiter[0]() else self._waiters).append(waiter)
        for _condition, callback in ready:
            callback()

    def _send(self) -> None:
        """Send the next batch unless one is in flight. The caller must hold ``lock``."""
        while self._is_sending and self._unsent and self._try_to_join(self._unsent[0]):
            del self._unsent[0]
            self.next_number += 1
            self._batch_rows += 1
        if self._is_sending or not self._unsent:
            return
        count = size = 0
        for row, undo, _has_progressed in self._unsent[:BATCH_ROWS]:
            size += len(row) + len(undo or b"")
            if count and size > BATCH_BYTES:
                break
            count += 1
        rows, self._unsent = self._unsent[:count], self._unsent[count:]
        self._is_sending, self._join_batch, self._batch_rows = True, None, count
        # Records are numbered consecutively across all runs. The request carries the number of its first record.
        number = self.next_number
        self.next_number += count
        channel = self._context.channel
        if channel is None:
            # There is no broker, as in a unit test. Act as if every record had been stored, at time 0.
            self._on_reply((0, [0] * count))
        else:
            join_batch = channel.send(self._context, AppendSteps(number, rows), self._on_reply)
            if size <= BATCH_BYTES and self.next_number == number + count:  # A test's channel may have responded.
                self._join_batch = join_batch

    def _try_to_join(self, row: Row) -> bool:
        record, undo, _has_progressed = row
        if self._batch_rows == BATCH_ROWS or len(record) + len(undo or b"") > JOINING_BYTES_MAX:
            return False
        return self._join_batch is not None and not self._has_lost_record and self._join_batch(row)

    def _on_reply(self, result: WriteResult) -> None:
        """Handle the broker's response to a batch, send the next one, and wake the waiting callers.

        After a failure, the records that are still queued are discarded.
        """
        with self.lock:
            if isinstance(result, TqError):
                self._has_gap = True
                self._fail(_translate_rejection(result))
            else:
                stored_ms, statuses = result
                offered_count = len(statuses) - self._batch_rows  # A child process learns only now that these joined.
                del self._unsent[:offered_count]
                self.next_number += offered_count
                if (failure := _find_row_failure(statuses, self._context)) is not None:
                    self._has_gap = True
                    self._fail(failure)
                else:
                    self._on_stored(stored_ms)
                    self._report_times(stored_ms)
            self._is_sending = False
            if self._has_lost_record:
                self._unsent.clear()
            self._send()
        self.notify_waiters()

    def _report_times(self, stored_ms: int) -> None:
        self._stored_ms = stored_ms
        self._batch_times.append((len(self._records) - len(self._unsent), stored_ms))
        while self._time_requests and self._time_requests[0][0] < self.next_number:
            self._time_requests.pop(0)[1](stored_ms)

    def _fail(self, failure: BaseException) -> None:
        """Fail the attempt because a record cannot be stored. The caller must hold ``lock``."""
        self._has_lost_record = True
        self.fail_attempt(failure)


def _translate_rejection(error: TqError) -> BaseException:
    """Return the exception to raise in the task function after the broker rejected a whole batch.

    An invalid request fails the task permanently, because a retry would be rejected too.
    """
    if isinstance(error, StaleFence):
        return Stopped()
    if isinstance(error, Unsupported):
        return cluster_too_old()
    if error.fault != "caller":
        return error  # The error may be temporary, and the next attempt resumes from the stored steps.
    return MemoryLost(f"the broker rejected a write to the task's step history: {error.message}")


def _find_row_failure(statuses: list[ReportStatus], context: AttemptState) -> BaseException | None:
    """Return the exception for the first record that the broker did not store, or None if it stored all of them."""
    for status in statuses:
        if type(status) is list:
            reason = Rejection.decode(status).reason
            if reason == ReportOutcome.FULL:
                return MemoryLost(
                    f"the task's step history is full. The limits are {limits.STEP_LOG_ROWS_MAX:,} steps, waits and "
                    f"submissions (`submit_many()` counts as one), {limits.STEP_LOG_BYTES_MAX:,} bytes and "
                    f"{limits.UNDOS_MAX:,} compensations. In a long loop, restart the task with its current "
                    "state from time to time, as in `poll.continue_as_new(state)`."
                )
            if reason == ReportOutcome.TOO_MANY_VALUES:
                return MemoryLost(too_many_values(log=context.log_capture).message)
            return Stopped()  # The lease is stale, so another attempt may be running.
    return None
