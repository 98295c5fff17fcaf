"""Reads and writes the stored logs of running attempts (``tq/worker/stored_log.py``).

A log is a stored value, but it avoids ``ValueChannel``, because it must never change an outcome. Nothing waits for its
writes, and a rejected write is dropped. The last write still precedes the outcome, because the worker sends it first
and the broker applies a connection's requests in order.

Only ``read`` and ``write`` may be called from any thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

import attrs

from tq import limits
from tq.attempt.state import AttemptState, LogCallback
from tq.errors import Backpressure, TqError
from tq.model.enums import ReportOutcome
from tq.model.reports import Rejection, ReportStatus
from tq.model.task_log import LOG_VALUE
from tq.model.value_record import ValueWrite
from tq.protocol import messages as m
from tq.system import Clock
from tq.worker.attempts.value_channel import BATCH_WRITES
from tq.worker.session.retransmit import RetransmitQueue

WRITE_DELAY_MS: Final = 2_000  # Each write replaces the whole log, so it is worth waiting for more lines.
READ_WAIT_MS: Final = 5_000
READ_WAIT_SHARE: Final = 0.1  # Of the time until the attempt's timeout or deadline.
READ_RETRY_MS: Final = 100  # This doubles with each rejection.
READ_TRIES_MAX: Final = 8
IN_FLIGHT_MAX: Final = 128  # This far exceeds the limit for outcomes, which must not overtake the last writes.
LOG_DROPPED_EVENT: Final = "could not store a task's log"


@attrs.frozen(eq=False)
class LogRead:
    context: AttemptState
    done: LogCallback


@attrs.frozen(eq=False)
class LogWrite:
    """A write that is sent at the monotonic time ``due_ms``."""

    context: AttemptState
    write: ValueWrite
    due_ms: int


class LogChannel:
    """The part of the side channel that reads and writes stored logs."""

    def __init__(self, clock: Clock) -> None:
        self.is_in_use = False  # Whether a request is delayed, unsent or in flight.
        self.reads: RetransmitQueue[LogRead] = RetransmitQueue(lambda _read: limits.KIB, 1, IN_FLIGHT_MAX)
        self.writes: RetransmitQueue[LogWrite] = RetransmitQueue(
            lambda pending: len(pending.write.data) + limits.KIB, BATCH_WRITES, IN_FLIGHT_MAX
        )
        self.log_event: Callable[[str, dict[str, Any]], None] = lambda _event, _fields: None
        self._clock = clock
        self._new_reads: deque[LogRead] = deque()
        self._new_writes: deque[tuple[AttemptState, ValueWrite | None, bool]] = deque()
        self._awaited_until_ms: dict[LogRead, int] = {}
        self._delayed: dict[AttemptState, LogWrite] = {}
        self._warned: set[tuple[str, str]] = set()  # Task types and error codes.

    def read(self, context: AttemptState, done: LogCallback) -> None:
        self._new_reads.append(LogRead(context, done))
        self.is_in_use = True

    def write(self, context: AttemptState, write: ValueWrite | None, is_last: bool) -> None:
        self._new_writes.append((context, write, is_last))
        self.is_in_use = True

    def hurry(self, context: AttemptState) -> None:
        """Send the attempt's delayed write now, because the broker is about to end the attempt."""
        if self.is_in_use:
            self.write(context, None, is_last=True)
            self.collect()

    def collect(self) -> None:
        """Queue the requests that are due, and release the handlers that have waited too long for a read."""
        self.is_in_use = False  # Clear first, so that a request added during collection sets it again.
        now_ms = self._clock.monotonic_ms()
        self._collect_reads(now_ms)
        self._collect_writes(now_ms)
        if self._delayed or len(self.reads) or len(self.writes):
            self.is_in_use = True

    def _collect_reads(self, now_ms: int) -> None:
        while self._new_reads:
            read = self._new_reads.popleft()
            self.reads.add(read)
            self._awaited_until_ms[read] = now_ms + self._wait_ms(read.context)
        self.reads.drop(lambda read: read.context.lost)
        for read, until_ms in list(self._awaited_until_ms.items()):
            if now_ms >= until_ms or read.context.cancelled:
                self._respond(read, None)

    def _wait_ms(self, context: AttemptState) -> int:
        deadline_ms = None if context.deadline is None else context.deadline * 1000 - self._clock.wall_ms()
        shares_ms = [round(ms * READ_WAIT_SHARE) for ms in (context.timeout_ms, deadline_ms) if ms is not None]
        return min([READ_WAIT_MS, *shares_ms])

    def _respond(self, read: LogRead, rows: list[list[Any]] | None) -> None:
        self._awaited_until_ms.pop(read, None)
        read.done(rows)

    def _collect_writes(self, now_ms: int) -> None:
        delayed = self._delayed
        while self._new_writes:
            context, write, is_last = self._new_writes.popleft()
            earlier = delayed.get(context)
            if earlier is not None and (write is None or write.number < earlier.write.number):
                write = earlier.write
            if write is not None:
                due_ms = now_ms if is_last else now_ms + WRITE_DELAY_MS if earlier is None else earlier.due_ms
                delayed[context] = LogWrite(context, write, due_ms)
        due = {context: pending for context, pending in delayed.items() if pending.due_ms <= now_ms}
        for context, pending in due.items():
            del delayed[context]
            self.writes.add(pending)
        # During an outage, only the latest write of each attempt stays queued.
        self.writes.drop(lambda old: old.context.lost or old.write.number < due.get(old.context, old).write.number)

    def wake_ms(self) -> int | None:
        """Return when ``collect`` must next be called, even if the worker is disconnected."""
        return min([*self._awaited_until_ms.values(), *[each.due_ms for each in self._delayed.values()]], default=None)

    def take_messages(self, next_rid: Callable[[], int], session: bytes, grant_index: int) -> list[m.Message]:
        """Return the requests to send now. A read at ``grant_index`` sees all writes of the earlier attempts."""
        now_ms = self._clock.monotonic_ms()
        messages: list[m.Message] = [
            m.Checkpoint(rid, session, [], [[item.context.id_bytes, item.context.fence, *item.write] for item in batch])
            for rid, batch in self.writes.take_batches(next_rid, now_ms)
        ]
        for rid, (read,) in self.reads.take_batches(next_rid, now_ms):
            messages.append(m.GetValues(rid, read.context.id_bytes, LOG_VALUE, min_index=grant_index))
        return messages

    def on_read(self, reply: m.ValuesReply) -> None:
        for read in self.reads.acknowledge(reply.rid):
            self._respond(read, reply.values)

    def on_written(self, rid: int, statuses: list[ReportStatus]) -> None:
        for pending, status in zip(self.writes.acknowledge(rid), statuses, strict=False):
            if type(status) is list and Rejection.decode(status).reason == ReportOutcome.TOO_MANY_VALUES:
                self._warn(pending.context, "", f"the task already has {limits.TASK_VALUES_MAX} other values")

    def on_request_failed(self, rid: int, error: TqError) -> bool:
        """Give up on a rejected request, unless the cluster is only unavailable.

        Return whether the worker must back off. It must for a write, which has to precede the outcome. A read has its
        own backoff, so that it never delays other requests.
        """
        is_outage = error.retryable and not isinstance(error, Backpressure)
        if rid in self.reads:
            tries_max = READ_TRIES_MAX if is_outage else 1
            if read := self.reads.on_rejected(rid, self._clock.monotonic_ms(), READ_RETRY_MS, tries_max):
                self._warn(read.context, error.code, error.message)
                self._respond(read, None)
            return False
        if is_outage:
            self.writes.requeue(rid)
            return True
        for pending in self.writes.acknowledge(rid):
            self._warn(pending.context, error.code, error.message)
        return False

    def _warn(self, context: AttemptState, code: str, reason: str) -> None:
        if (context.type, code) not in self._warned:
            self._warned.add((context.type, code))
            self.log_event(LOG_DROPPED_EVENT, {"id": context.id, "type": context.type, "error": reason})
