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

from tq.worker.attempts.attempt import Job

SPAN_MS: Final = 20
HELD_MS: Final = 100
"""Longer than SPAN_MS, or a machine that is busy for a moment would make the worker
give back what it is about to begin."""


class Prefetch:
    """``most``: tasks at hand at most; 0: none ever."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._waiting: dict[int, tuple[int, Job]] = {}  # since when, by fence; the oldest first
        self._line: list[tuple[int, int, int]] = []  # (255 - priority, place, fence); may name some that are gone
        self._places = 0
        self._speed = 0  # short tasks that ended in SPAN_MS, before ``_since_ms``
        self._since_ms = 0
        self._ended = 0  # since then

    def __len__(self) -> int:
        return len(self._waiting)

    def room(self, now_ms: int) -> int:
        """For how many more it is worth asking; 0 while half of them are there."""
        span_ms = now_ms - self._since_ms
        if span_ms >= SPAN_MS:
            self._speed, self._ended, self._since_ms = self._ended * SPAN_MS // span_ms, 0, now_ms
        wanted = min(self._most, max(self._speed, self._ended))
        here = len(self._waiting)
        return wanted - here if here <= wanted // 2 else 0

    def lower(self, most: int) -> None:
        """No more than so many from now on: the process ends soon, and should not run what it cannot count in time."""
        self._most = max(0, min(self._most, most))

    def was_idle(self, from_ms: int, to_ms: int) -> None:
        """The worker had nothing to do, which says nothing of its speed."""
        self._since_ms = min(to_ms, self._since_ms + to_ms - from_ms)

    def ended(self, duration_ms: int) -> None:
        """A task did, whatever became of it."""
        if duration_ms < SPAN_MS:
            self._ended += 1

    # ---- tasks -------------------------------------------------------------------------------------

    def add(self, job: Job, priority: int, now_ms: int) -> None:
        self._waiting[job.fence] = now_ms, job
        self._places += 1
        heapq.heappush(self._line, (255 - priority, self._places, job.fence))

    def next(self) -> Job | None:
        """The one to begin now."""
        line = self._line
        while line:
            try:
                job = self.drop(heapq.heappop(line)[2])
            except IndexError:  # another thread has just taken the last one
                return None
            if job is not None:
                return job
        return None

    def drop(self, fence: int) -> Job | None:
        """It is not to begin here. None: it has, or was dropped before."""
        found = self._waiting.pop(fence, None)
        return None if found is None else found[1]

    def drop_before(self, ms: int) -> list[Job]:
        """Those that were at hand by then."""
        fences = [fence for fence, (since_ms, _job) in list(self._waiting.items()) if since_ms <= ms]
        return [job for fence in fences if (job := self.drop(fence)) is not None]

    @property
    def wake_ms(self) -> int | None:
        """When the oldest one has waited for too long."""
        waiting = list(self._waiting.values())  # in one step, as others take from it
        return waiting[0][0] + HELD_MS if waiting else None
