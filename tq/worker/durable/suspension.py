"""Tracks what a durable task is waiting for, and decides when to suspend it.

To suspend a task, its waits raise ``Stopped``. The worker then reports a WAIT outcome that lists what they were waiting
for.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import attrs

from tq import limits
from tq.verdicts import parts_of

if TYPE_CHECKING:
    from tq.worker.durable.step_log import StepLog

OVERFLOW_RECHECK_MS: Final = 60_000  # How soon to resume a task that waits for more IDs than a WAIT outcome can list.
CANNOT_SUSPEND_WARNING_MS: Final = 60_000  # A wait that cannot be suspended is logged after this long.


@attrs.frozen(eq=False)
class ActiveWait:
    """One wait that is in progress.

    Attributes:
        ids: Maps each awaited task or group to whether the function submitted it itself.
        until_ms: The log time at which the wait ends, or None.
        has_loop_timeout: Whether the wait is inside an event loop timeout, such as ``trio.move_on_after``.
    """

    ids: dict[bytes, bool]
    until_ms: int | None
    has_loop_timeout: bool


class WaitFailure(NamedTuple):
    """An error that a wait raised because the awaited task did not complete.

    Attributes:
        record: The step record that reports the failure to the next run.
        is_final: Whether the failure was deliberate, as with ``Fatal``. Otherwise the awaited task may still be
            retried, for example after it ran out of attempts.
    """

    error: BaseException
    record: bytes
    is_final: bool


class WaitTracker:
    """The waits of one run of a durable task.

    Attributes:
        suspension: The body of the WAIT outcome once the task is suspended, otherwise None.
        children: The tasks that the function submitted and is waiting for, or is about to wait for.
        active_polls: The number of waits that have a request to a broker in flight.
        failures: The errors that waits have raised.
        last_active_ms: The monotonic time at which the function last did anything other than wait.
    """

    def __init__(self, step_log: StepLog, lock: threading.RLock) -> None:
        self.suspension: list[Any] | None = None
        self.children: set[bytes] = set()
        self.active_polls = 0
        self.failures: list[WaitFailure] = []
        self.last_active_ms = 0
        self._step_log = step_log
        self._lock = lock
        self._active: list[ActiveWait] = []
        self._is_warned = False

    @contextmanager
    def owning(self, *children: bytes) -> Iterator[None]:
        """Track child tasks while they are submitted and awaited, so that they are cancelled with this task.

        The block includes the submission because a cancellation can arrive before its response.
        """
        with self._lock:
            self.children.update(children)
        try:
            yield
        finally:
            with self._lock:
                if not self._step_log.context.cancelled:
                    self.children.difference_update(children)

    @contextmanager
    def awaiting(self, wait: ActiveWait) -> Iterator[None]:
        """Register a wait for the duration of the block."""
        with self._lock:
            self._active.append(wait)
            self.last_active_ms = self._step_log.now_ms
        try:
            yield
        finally:
            with self._lock:
                self._active.remove(wait)

    @property
    def suspend_in_ms(self) -> int | None:
        """The time left until the task is suspended, or None if it cannot be suspended now.

        It cannot be suspended while a step is running, or inside an event loop timeout, which would restart on every
        replay.
        """
        channel = self._step_log.context.channel
        if channel is None or self._step_log.running_steps or self._has_loop_timeout:
            return None
        return max(0, self.last_active_ms + channel.suspend_after_ms - self._step_log.now_ms)

    @property
    def _has_loop_timeout(self) -> bool:
        return any(wait.has_loop_timeout for wait in self._active)

    def suspend_if_idle(self) -> None:
        """Suspend the task if it has only been waiting for long enough. Raises like ``StepLog.check_open``."""
        with self._lock:
            if (
                not self._is_warned
                and self._step_log.now_ms - self.last_active_ms >= CANNOT_SUSPEND_WARNING_MS
                and self._has_loop_timeout
            ):
                from tq.worker.log import warn_cannot_suspend

                self._is_warned = True
                warn_cannot_suspend(self._step_log.context)
            if not self._step_log.is_closed and self.suspension is None and self.suspend_in_ms == 0:
                self.suspension = self._build_suspension()
                if self._step_log.context.channel is not None:
                    self._step_log.context.channel.suspend(self._step_log.context)
        self._step_log.check_open()

    def _build_suspension(self) -> list[Any]:
        """Return the body of a WAIT outcome that covers all active waits."""
        ids = {id: is_own for wait in self._active for id, is_own in wait.ids.items()}
        wake_times_ms = [wait.until_ms for wait in self._active if wait.until_ms is not None]
        if len(ids) > limits.AWAITED_MAX:
            wake_times_ms.append(self._step_log.log_ms + OVERFLOW_RECHECK_MS)
        return _suspension_body(ids, min(wake_times_ms, default=None), has_progressed=not self._step_log.is_rerun)

    def children_to_cancel(self) -> list[Any] | None:
        """Return a WAIT body that lists the children to cancel with this cancelled run, or None if it has none."""
        with self._lock:
            return (
                _suspension_body(dict.fromkeys(self.children, True), None, has_progressed=False)
                if self.children
                else None
            )

    def is_from_waits(self, error: BaseException) -> bool:
        """Return whether the error consists only of failures of awaited tasks, which a retry would raise again."""
        return {id(failure.error) for failure in self.failures}.issuperset(map(id, parts_of(error)))

    def failures_causing(self, error: BaseException) -> list[WaitFailure]:
        """Return the wait failures that appear in the error's causes, contexts or exception groups."""
        to_visit: list[BaseException | None] = [error]
        chain_ids: set[int] = set()
        while to_visit:
            current = to_visit.pop()
            if current is None or id(current) in chain_ids:
                continue
            chain_ids.add(id(current))
            to_visit += [current.__cause__, None if current.__suppress_context__ else current.__context__]
            if isinstance(current, BaseExceptionGroup):
                to_visit += current.exceptions
        return [failure for failure in self.failures if id(failure.error) in chain_ids]


def _suspension_body(ids: dict[bytes, bool], until_ms: int | None, *, has_progressed: bool) -> list[Any]:
    """Build the body of a WAIT outcome.

    IDs beyond ``AWAITED_MAX`` cannot wake the task. Children among them are listed separately, so that they are still
    cancelled with it.
    """
    awaited = list(ids.items())
    extra_children = [id for id, is_own in awaited[limits.AWAITED_MAX :] if is_own]
    body = [list(map(list, awaited[: limits.AWAITED_MAX])), until_ms, has_progressed]
    return [*body, extra_children] if extra_children else body
