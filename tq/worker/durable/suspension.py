"""What a function waits for, and when it is put aside for that: its waits raise Stopped then, and its worker says what
they were for."""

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

OVERFLOW_RECHECK_MS: Final = 60_000  # of more than one wait may have
CANNOT_SUSPEND_WARNING_MS: Final = 60_000  # a wait that keeps its slot for so long is named in the log


@attrs.frozen(eq=False)
class ActiveWait:
    """ids: of tasks and groups, and whether the function itself has submitted them. is_timed: the event loop will cut
    this wait off."""

    ids: dict[bytes, bool]
    until_ms: int | None
    has_loop_timeout: bool


class WaitFailure(NamedTuple):
    """What a wait has raised because what it was for did not complete. row: says so to the next run. is_over: that was
    said by somebody, as a handler does by ``Fatal``; else it had used up its attempts, say, and may be retried."""

    error: BaseException
    record: bytes
    is_final: bool


class WaitTracker:
    """Of one run.

    Attributes:
        aside: what the function waits for, if it is put aside: the body of the outcome.
        children: tasks of its own that it waits for, or is about to.
        looks: waits that ask a broker now.
        failures: of waits.
        busy_ms: when something else than a wait went on last.
    """

    def __init__(self, memory: StepLog, lock: threading.RLock) -> None:
        self.suspension: list[Any] | None = None
        self.children: set[bytes] = set()
        self.active_polls = 0
        self.failures: list[WaitFailure] = []
        self.last_active_ms = 0
        self._step_log = memory
        self._lock = lock
        self._active: list[ActiveWait] = []
        self._is_warned = False

    @contextmanager
    def owning(self, *children: bytes) -> Iterator[None]:
        """Round the submit of what the function waits for, and the wait: a cancel may come before the answer."""
        with self._lock:
            self.children.update(children)
        try:
            yield
        finally:
            with self._lock:
                if not self._step_log.context.cancelled:
                    self.children.difference_update(children)

    @contextmanager
    def awaiting(self, one: ActiveWait) -> Iterator[None]:
        with self._lock:
            self._active.append(one)
            self.last_active_ms = self._step_log.now_ms
        try:
            yield
        finally:
            with self._lock:
                self._active.remove(one)

    @property
    def suspend_in_ms(self) -> int | None:
        """How long its waits go on before it is put aside. None: as long as a step runs, or the event loop is about to
        cut off a wait, whose time would begin anew."""
        channel = self._step_log.context.channel
        if channel is None or self._step_log.running_steps or self._has_loop_timeout:
            return None
        return max(0, self.last_active_ms + channel.suspend_after_ms - self._step_log.now_ms)

    @property
    def _has_loop_timeout(self) -> bool:
        return any(one.has_loop_timeout for one in self._active)

    def suspend_if_idle(self) -> None:
        """Raises as ``check_open``: it may be put aside now."""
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
        ids = {id: is_own for one in self._active for id, is_own in one.ids.items()}
        untils = [one.until_ms for one in self._active if one.until_ms is not None]
        if len(ids) > limits.AWAITED_MAX:
            untils.append(self._step_log.log_ms + OVERFLOW_RECHECK_MS)
        return _suspension_body(ids, min(untils, default=None), has_progressed=not self._step_log.is_rerun)

    def children_to_cancel(self) -> list[Any] | None:
        """The same for a run that was cancelled: its own tasks, which are cancelled with it; None if there are none."""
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
        """Of waits, because of which the function raises this."""
        left: list[BaseException | None] = [error]
        behind: set[int] = set()
        while left:
            one = left.pop()
            if one is None or id(one) in behind:
                continue
            behind.add(id(one))
            left += [one.__cause__, None if one.__suppress_context__ else one.__context__]
            if isinstance(one, BaseExceptionGroup):
                left += one.exceptions
        return [failure for failure in self.failures if id(failure.error) in behind]


def _suspension_body(ids: dict[bytes, bool], until_ms: int | None, *, has_progressed: bool) -> list[Any]:
    """Of the outcome WAIT. What is above the bound wakes nobody, but is cancelled with the function."""
    awaited = list(ids.items())
    more = [id for id, is_own in awaited[limits.AWAITED_MAX :] if is_own]
    body = [list(map(list, awaited[: limits.AWAITED_MAX])), until_ms, has_progressed]
    return [*body, more] if more else body
