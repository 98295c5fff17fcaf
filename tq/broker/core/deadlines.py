"""One-shot timers on the monotonic clock, kept in a heap and cancelled lazily."""

import heapq
from collections.abc import Callable

from tq.system import Clock


class Deadline:
    """A scheduled callback that can be cancelled."""

    __slots__ = ("at_ms", "callback")

    def __init__(self, at_ms: int, callback: Callable[[], None]) -> None:
        self.at_ms = at_ms
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None

    @property
    def is_cancelled(self) -> bool:
        return self.callback is None


class Deadlines:
    """The broker's timers. The driver runs them through ``run_due``."""

    def __init__(self, clock: Clock, on_earlier_deadline: Callable[[], None] = lambda: None) -> None:
        """``on_earlier_deadline`` is called when a new timer becomes the earliest one."""
        self._clock = clock
        self._on_earlier_deadline = on_earlier_deadline
        self._heap: list[tuple[int, int, Deadline]] = []  # (due time, sequence number, timer)
        self._sequence = 0  # Makes timers with equal due times run in the order of their creation.

    def call_later(self, wait_ms: int, callback: Callable[[], None]) -> Deadline:
        """Schedule ``callback`` to run after ``wait_ms``."""
        deadline = Deadline(self._clock.monotonic_ms() + wait_ms, callback)
        self._sequence += 1
        heapq.heappush(self._heap, (deadline.at_ms, self._sequence, deadline))
        # The new timer is the earliest, so the event loop must shorten its sleep.
        if self._heap[0][2] is deadline:
            self._on_earlier_deadline()
        elif self._sequence % 4096 == 0:
            self._drop_cancelled()
        return deadline

    def run_due(self) -> None:
        """Run the callbacks that are due."""
        now_ms = self._clock.monotonic_ms()
        while self._heap:
            at_ms, _sequence, earliest = self._heap[0]
            callback = earliest.callback  # None if the timer was cancelled.
            if callback is not None and at_ms > now_ms:
                break
            heapq.heappop(self._heap)
            if callback is not None:
                callback()
                earliest.cancel()  # The callback usually refers to the timer's owner, which is a reference cycle.

    def wait_ms(self) -> int | None:
        """Return the time until the next deadline, or None if there is none."""
        while self._heap:
            at_ms, _sequence, earliest = self._heap[0]
            if earliest.callback is not None:
                return max(0, at_ms - self._clock.monotonic_ms())
            heapq.heappop(self._heap)  # The timer was cancelled.
        return None

    def __len__(self) -> int:
        """Return the number of timers, including cancelled ones that have not been removed from the heap yet."""
        return len(self._heap)

    def _drop_cancelled(self) -> None:
        """Remove the cancelled timers, which would otherwise accumulate until they are due.

        For example, a claim sets a 30 s timer, but is often answered within milliseconds.
        """
        self._heap = [item for item in self._heap if item[2].callback is not None]
        heapq.heapify(self._heap)
