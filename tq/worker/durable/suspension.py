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
    from tq.worker.durable.step_log import Memory

LOOK_AGAIN_MS: Final = 60_000  # of more than one wait may have
TIMED_MS: Final = 60_000  # a wait that keeps its slot for so long is named in the log


@attrs.frozen(eq=False)
class Awaited:
    """ids: of tasks and groups, and whether the function itself has submitted them. is_timed: the event loop will cut
    this wait off."""

    ids: dict[bytes, bool]
    until_ms: int | None
    is_timed: bool


class Failure(NamedTuple):
    """What a wait has raised because what it was for did not complete. row: says so to the next run. is_over: that was
    said by somebody, as a handler does by ``Fatal``; else it had used up its attempts, say, and may be retried."""

    error: BaseException
    row: bytes
    is_over: bool


class Waits:
    """Of one run.

    Attributes:
        aside: what the function waits for, if it is put aside: the body of the outcome.
        children: tasks of its own that it waits for, or is about to.
        looks: waits that ask a broker now.
        failures: of waits.
        busy_ms: when something else than a wait went on last.
    """

    def __init__(self, memory: Memory, lock: threading.RLock) -> None:
        self.aside: list[Any] | None = None
        self.children: set[bytes] = set()
        self.looks = 0
        self.failures: list[Failure] = []
        self.busy_ms = 0
        self._memory = memory
        self._lock = lock
        self._awaited: list[Awaited] = []
        self._is_told = False

    @contextmanager
    def owning(self, *children: bytes) -> Iterator[None]:
        """Round the submit of what the function waits for, and the wait: a cancel may come before the answer."""
        with self._lock:
            self.children.update(children)
        try:
            yield
        finally:
            with self._lock:
                if not self._memory.context.cancelled:
                    self.children.difference_update(children)

    @contextmanager
    def awaiting(self, one: Awaited) -> Iterator[None]:
        with self._lock:
            self._awaited.append(one)
            self.busy_ms = self._memory.now_ms
        try:
            yield
        finally:
            with self._lock:
                self._awaited.remove(one)

    @property
    def patience_ms(self) -> int | None:
        """How long its waits go on before it is put aside. None: as long as a step runs, or the event loop is about to
        cut off a wait, whose time would begin anew."""
        channel = self._memory.context.channel
        if channel is None or self._memory.running or self._is_timed:
            return None
        return max(0, self.busy_ms + channel.patience_ms - self._memory.now_ms)

    @property
    def _is_timed(self) -> bool:
        return any(one.is_timed for one in self._awaited)

    def check_patience(self) -> None:
        """Raises as ``check_open``: it may be put aside now."""
        with self._lock:
            if not self._is_told and self._memory.now_ms - self.busy_ms >= TIMED_MS and self._is_timed:
                from tq.worker.log import tell_timed

                self._is_told = True
                tell_timed(self._memory.context)
            if not self._memory.is_over and self.aside is None and self.patience_ms == 0:
                self.aside = self._wait()
                if self._memory.context.channel is not None:
                    self._memory.context.channel.put_aside(self._memory.context)
        self._memory.check_open()

    def _wait(self) -> list[Any]:
        ids = {id: is_own for one in self._awaited for id, is_own in one.ids.items()}
        untils = [one.until_ms for one in self._awaited if one.until_ms is not None]
        if len(ids) > limits.AWAITED_MAX:
            untils.append(self._memory.log_ms + LOOK_AGAIN_MS)
        return _body(ids, min(untils, default=None), is_further=not self._memory.is_rerun)

    def abandoned(self) -> list[Any] | None:
        """The same for a run that was cancelled: its own tasks, which are cancelled with it; None if there are none."""
        with self._lock:
            return _body(dict.fromkeys(self.children, True), None, is_further=False) if self.children else None

    def is_from_waits(self, error: BaseException) -> bool:
        """Return whether the error consists only of failures of awaited tasks, which a retry would raise again."""
        return {id(failure.error) for failure in self.failures}.issuperset(map(id, parts_of(error)))

    def failures_behind(self, error: BaseException) -> list[Failure]:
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


def _body(ids: dict[bytes, bool], until_ms: int | None, *, is_further: bool) -> list[Any]:
    """Of the outcome WAIT. What is above the bound wakes nobody, but is cancelled with the function."""
    awaited = list(ids.items())
    more = [id for id, is_own in awaited[limits.AWAITED_MAX :] if is_own]
    body = [list(map(list, awaited[: limits.AWAITED_MAX])), until_ms, is_further]
    return [*body, more] if more else body
