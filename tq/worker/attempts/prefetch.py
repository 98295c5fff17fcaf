"""Tasks at hand: granted to the worker before it has a slot for them, so that short ones need not wait for the broker.

Theory. A claim costs a round trip and a sync. A worker with few slots and tasks that are shorter than that would stand
still most of the time. So it has as many tasks at hand as it began and ended in the last SPAN_MS: at the same speed
they begin within as long. With tasks of a second that is none, with tasks of a tenth of a millisecond it is a few
hundred, and it takes a few claims to get there.

Rules
- The speed is of the past. If long tasks take all slots, what has waited for HELD_MS goes back: uncounted, and to its
  place in line.
- The highest priority begins first, also before what was at hand when it came.
- Handlers' threads take the next one themselves. Whoever pops a task from ``_waiting`` has it, and nobody else: that is
  one step of the interpreter.
- The broker gives nothing ahead that another worker waits for, nor a task whose beginning matters (``may_be_held`` in
  ``tq/statemachine/tasks/task.py``).

Rejected: a number from the configuration, as other queues have it (right for some tasks, and harmful as soon as others
come); the duration of the tasks that ended (one long one among many that are short says little of when the next
begins).
"""

from __future__ import annotations

import heapq
from typing import Final

from tq.worker.attempts.attempt import RunningAttempt

RATE_WINDOW_MS: Final = 20
HOLD_MS_MAX: Final = 100
"""Longer than SPAN_MS, or a machine that is busy for a moment would make the worker
give back what it is about to begin."""


class PrefetchQueue:
    """``most``: tasks at hand at most; 0: none ever."""

    def __init__(self, most: int) -> None:
        self._limit = most
        self._by_fence: dict[int, tuple[int, RunningAttempt]] = {}  # since when, by fence; the oldest first
        self._heap: list[tuple[int, int, int]] = []  # (255 - priority, place, fence); may name some that are gone
        self._sequence = 0
        self._rate = 0  # short tasks that ended in SPAN_MS, before ``_since_ms``
        self._window_start_ms = 0
        self._finished_in_window = 0  # since then

    def __len__(self) -> int:
        return len(self._by_fence)

    def capacity(self, now_ms: int) -> int:
        """For how many more it is worth asking; 0 while half of them are there."""
        span_ms = now_ms - self._window_start_ms
        if span_ms >= RATE_WINDOW_MS:
            self._rate, self._finished_in_window, self._window_start_ms = (
                self._finished_in_window * RATE_WINDOW_MS // span_ms,
                0,
                now_ms,
            )
        wanted = min(self._limit, max(self._rate, self._finished_in_window))
        here = len(self._by_fence)
        return wanted - here if here <= wanted // 2 else 0

    def lower_limit(self, most: int) -> None:
        """No more than so many from now on: the process ends soon, and should not run what it cannot count in time."""
        self._limit = max(0, min(self._limit, most))

    def record_idle(self, from_ms: int, to_ms: int) -> None:
        """The worker had nothing to do, which says nothing of its speed."""
        self._window_start_ms = min(to_ms, self._window_start_ms + to_ms - from_ms)

    def record_finished(self, duration_ms: int) -> None:
        """A task did, whatever became of it."""
        if duration_ms < RATE_WINDOW_MS:
            self._finished_in_window += 1

    # ---- tasks -------------------------------------------------------------------------------------

    def add(self, job: RunningAttempt, priority: int, now_ms: int) -> None:
        self._by_fence[job.fence] = now_ms, job
        self._sequence += 1
        heapq.heappush(self._heap, (255 - priority, self._sequence, job.fence))

    def pop(self) -> RunningAttempt | None:
        """The one to begin now."""
        line = self._heap
        while line:
            try:
                job = self.remove(heapq.heappop(line)[2])
            except IndexError:  # another thread has just taken the last one
                return None
            if job is not None:
                return job
        return None

    def remove(self, fence: int) -> RunningAttempt | None:
        """It is not to begin here. None: it has, or was dropped before."""
        found = self._by_fence.pop(fence, None)
        return None if found is None else found[1]

    def remove_older(self, ms: int) -> list[RunningAttempt]:
        """Those that were at hand by then."""
        fences = [fence for fence, (since_ms, _job) in list(self._by_fence.items()) if since_ms <= ms]
        return [job for fence in fences if (job := self.remove(fence)) is not None]

    @property
    def wake_ms(self) -> int | None:
        """When the oldest one has waited for too long."""
        waiting = list(self._by_fence.values())  # in one step, as others take from it
        return waiting[0][0] + HOLD_MS_MAX if waiting else None
