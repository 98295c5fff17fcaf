"""Things that happen at a time unless something else happens first: one heap, cancelled lazily."""

from __future__ import annotations

import heapq
from collections.abc import Callable

from tq.system import Clock


class Deadline:
    """A pending call; ``cancel`` makes it moot."""

    __slots__ = ("at_ms", "callback")

    def __init__(self, at_ms: int, call: Callable[[], None]) -> None:
        self.at_ms = at_ms
        self.callback: Callable[[], None] | None = call

    def cancel(self) -> None:
        self.callback = None


class Deadlines:
    def __init__(self, clock: Clock, changed: Callable[[], None] = lambda: None) -> None:
        """changed: called when the next deadline has become an earlier one."""
        self._clock = clock
        self._on_earlier_deadline = changed
        self._heap: list[tuple[int, int, Deadline]] = []
        self._sequence = 0

    def call_later(self, wait_ms: int, call: Callable[[], None]) -> Deadline:
        deadline = Deadline(self._clock.monotonic_ms() + wait_ms, call)
        self._sequence += 1
        heapq.heappush(self._heap, (deadline.at_ms, self._sequence, deadline))
        if self._heap[0][2] is deadline:
            self._on_earlier_deadline()
        elif self._sequence % 4096 == 0:
            self._drop_cancelled()
        return deadline

    def run_due(self) -> None:
        """Call what is due."""
        now_ms = self._clock.monotonic_ms()
        while self._heap and (self._heap[0][2].callback is None or self._heap[0][0] <= now_ms):
            call = heapq.heappop(self._heap)[2].callback
            if call is not None:
                call()

    def wait_ms(self) -> int | None:
        """Until the next deadline; None if there is none."""
        while self._heap and self._heap[0][2].callback is None:
            heapq.heappop(self._heap)
        if not self._heap:
            return None
        return max(0, self._heap[0][0] - self._clock.monotonic_ms())

    def __len__(self) -> int:
        return len(self._heap)

    def _drop_cancelled(self) -> None:
        # Cancelled ones far in the future would pile up: claims are parked for 30 s and fed within milliseconds.
        self._heap = [item for item in self._heap if item[2].callback is not None]
        heapq.heapify(self._heap)
