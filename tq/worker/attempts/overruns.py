"""Reports the handlers that outlive their attempts, whose keys and limits the broker keeps until they have ended.

Heartbeats list such *overruns*, and a PROGRESS request reports the end of each immediately. A handler counts as running
while a thread that it has awaited is still running, as with ``asyncio.to_thread``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from tq import limits
from tq.durable import open_steps
from tq.protocol import messages as m
from tq.system import Clock
from tq.worker.attempts.attempt import RunningAttempt

THREAD_POLL_MS: Final = 100
BLOCKING_MS_MAX: Final = limits.MINUTE_MS


class Overruns:
    """The overruns of one worker, given its running and its leased attempts by fence.

    Attributes:
        poll_ms: When ``poll`` is due.
    """

    def __init__(
        self, running: Mapping[int, RunningAttempt], leased: Mapping[int, RunningAttempt], clock: Clock
    ) -> None:
        self.poll_ms: int | None = None
        self._running = running
        self._leased = leased
        self._clock = clock
        self._with_threads: dict[int, RunningAttempt] = {}  # The finished handlers that have left a thread, by fence.
        self._ended: list[list[Any]] = []  # The ends that have not been reported yet.
        self._blocking_since_ms: dict[int, int] = {}  # By fence.

    def on_finishing(self, attempt: RunningAttempt) -> None:
        """Note that a stopped handler has finished. Call this before it is removed from the running attempts."""
        if open_steps.has_threads(attempt.context):
            self._with_threads[attempt.fence] = attempt
            self.poll_ms = self.poll_ms or self._clock.monotonic_ms() + THREAD_POLL_MS
        else:
            self._add_ended(attempt)

    def poll(self, now_ms: int) -> None:
        """Report the finished handlers whose threads have ended."""
        for fence, attempt in list(self._with_threads.items()):
            if not open_steps.has_threads(attempt.context):
                del self._with_threads[fence]
                self._add_ended(attempt)
        self.poll_ms = now_ms + THREAD_POLL_MS if self._with_threads else None

    def _add_ended(self, attempt: RunningAttempt) -> None:
        self._ended += [[each.id, each.fence] for each in attempt.items or [attempt]]
        del self._ended[: -limits.SESSION_TASKS_MAX]  # The broker also infers the end from heartbeats.

    def take_messages(self, next_rid: Callable[[], int], session: bytes) -> list[m.Message]:
        if not self._ended:
            return []
        ended, self._ended = self._ended, []
        return [m.Progress(next_rid(), session, [], stopped=ended)]

    def list_for_heartbeat(self) -> list[list[Any]]:
        """Return ``[task ID, fence]`` for each overrun. Call this after listing the leases. Thread-safe."""
        attempts = [each for each in self._list_unfinished() if each.fence not in self._leased]
        return [[each.id, each.fence] for each in attempts[: limits.SESSION_TASKS_MAX]]

    def on_heartbeat_reply(self, blocking: list[list[Any]]) -> None:
        """Note which overruns block other tasks."""
        now_ms, earlier = self._clock.monotonic_ms(), self._blocking_since_ms
        self._blocking_since_ms = {fence: earlier.get(fence, now_ms) for _id, fence in blocking}

    def find_problem(self) -> str | None:
        """Describe an overrun that has blocked other tasks for ``BLOCKING_MS_MAX``, or return None. Thread-safe."""
        since_ms, now_ms = self._blocking_since_ms, self._clock.monotonic_ms()
        for attempt in self._list_unfinished() if since_ms else ():
            if now_ms - since_ms.get(attempt.fence, now_ms) >= BLOCKING_MS_MAX:
                return (
                    f"the handler {attempt.handler.type!r} of task {attempt.context.id} did not stop, and other tasks "
                    "are waiting for its keys or limits"
                )
        return None

    def _list_unfinished(self) -> list[RunningAttempt]:
        handlers = [*list(self._running.values()), *list(self._with_threads.values())]
        return [each for attempt in handlers for each in attempt.items or [attempt]]
