"""Rows on their way to the broker, which keeps them for later runs.

Those of one task leave one batch after the other, as the broker takes only the next number; what comes meanwhile makes
up the next batch. Any thread may call.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from tq import limits
from tq.errors import StaleFence, TqError, Unsupported
from tq.model.enums import ReportOutcome
from tq.verdicts import Fatal, Snooze, Stopped

if TYPE_CHECKING:
    from tq.worker.context import Context

BATCH_BYTES: Final = limits.MIB
BATCH_ROWS: Final = 20
Row = tuple[bytes, bytes | None, bool]
"""The row, its undo, and whether it came further."""
Condition = Callable[[], bool]
WriteResult = tuple[int, list[Any]] | TqError
"""What became of rows: their log time, and an answer for each as of a report."""
WriteCallback = Callable[[WriteResult], None]


class MemoryLost(Fatal):
    """The task cannot remember what it did, so it must not go on."""

    __module__ = "tq.worker.steps.writing"  # Task errors and step records store this path.


class NeedsUpgrade(Snooze):
    """The attempt does not count, and its worker logs the message: what is to be upgraded."""

    __module__ = "tq.worker.steps.writing"  # Task errors and step records store this path.

    def __init__(self, message: str, seconds: float) -> None:
        super().__init__(seconds)
        self.args = (message,)


def cluster_too_old() -> NeedsUpgrade:
    return NeedsUpgrade(
        "this task uses steps, but some broker nodes run a version of tq that cannot store them. Upgrade every node. "
        "`tq cluster-status` shows which nodes are outdated.",
        60,
    )


def worker_too_old() -> NeedsUpgrade:
    return NeedsUpgrade(
        "this task's step history was written by a newer version of tq. Upgrade this worker to run the task.",
        10,
    )


class StepWriter:
    """
    Attributes:
        number: of the next row, over all runs.
        failure: why rows could not be stored.
    """

    def __init__(self, context: Context, stored: Callable[[int], None]) -> None:
        """stored: told the log time."""
        self.next_number = 0
        self.failure: BaseException | None = None
        self.lock = threading.RLock()
        self._context = context
        self._on_stored = stored
        self._unsent: list[Row] = []
        self._is_sending = False
        self._waiters: list[tuple[Condition, Callable[[], None]]] = []

    def write(self, row: bytes, undo: bytes | None, *, has_progressed: bool) -> None:
        """With the lock."""
        if len(row) > limits.STEP_LOG_ROW_BYTES_MAX:
            self._fail(
                MemoryLost(
                    f"a step ran, but its result is too large to store: {len(row):,} bytes, and the limit is "
                    f"{limits.STEP_LOG_ROW_BYTES_MAX:,}. Store the data elsewhere and return a reference to it."
                )
            )
            return
        self._unsent.append((row, undo, has_progressed))
        self._send()

    def is_flushed(self) -> bool:
        """All that was written is, or never will be."""
        return not self._is_sending and not self._unsent

    def notify_when(self, condition: Condition, then: Callable[[], None]) -> None:
        """``then`` is called once, on any thread, at once perhaps. Who changes what the condition
        looks at calls ``look``."""
        with self.lock:
            if not condition():
                self._waiters.append((condition, then))
                return
        then()

    def notify_waiters(self) -> None:
        if not self._waiters:
            return
        with self.lock:
            now = [one for one in self._waiters if one[0]()]
            self._waiters = [one for one in self._waiters if one not in now]
        for _condition, then in now:
            then()

    def _send(self) -> None:
        """With the lock."""
        if self._is_sending or not self._unsent:
            return
        count = size = 0
        for row, undo, _is_further in self._unsent[:BATCH_ROWS]:
            size += len(row) + len(undo or b"")
            if count and size > BATCH_BYTES:
                break
            count += 1
        rows, self._unsent = self._unsent[:count], self._unsent[count:]
        self._is_sending = True
        number = self.next_number
        self.next_number += count
        channel = self._context.channel
        if channel is None:
            self._on_reply((0, [0] * count))
        else:
            channel.append_steps(self._context, number, rows, self._on_reply)

    def _on_reply(self, answer: WriteResult) -> None:
        with self.lock:
            if isinstance(answer, TqError):
                self._fail(_translate_rejection(answer))
            elif (failure := _find_row_failure(answer[1])) is not None:
                self._fail(failure)
            else:
                self._on_stored(answer[0])
            self._is_sending = False
            if self.failure is not None:
                self._unsent.clear()
            self._send()
        self.notify_waiters()

    def _fail(self, failure: BaseException) -> None:
        """With the lock."""
        self.failure = self.failure or failure


def _translate_rejection(error: TqError) -> BaseException:
    if isinstance(error, StaleFence):
        return Stopped()
    if isinstance(error, Unsupported):
        return cluster_too_old()
    if error.fault != "caller":
        return error  # it may pass: another attempt goes on from here
    return MemoryLost(f"the broker rejected a write to the task's step history: {error.message}")


def _find_row_failure(answers: list[Any]) -> BaseException | None:
    for item in answers:
        if item.__class__ is list:
            if item[0] == ReportOutcome.FULL:
                return MemoryLost(
                    f"the task's step history is full. The limits are {limits.STEP_LOG_ROWS_MAX:,} steps, waits and "
                    f"submissions (`submit_many()` counts as one), {limits.STEP_LOG_BYTES_MAX:,} bytes and "
                    f"{limits.UNDOS_MAX:,} compensations. To continue a long loop, submit a new task with the current "
                    "state, as in `poll.submit(state)`, and return."
                )
            return Stopped()  # another attempt may run
    return None
