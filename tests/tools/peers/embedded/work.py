"""The body of every system's tasks and steps. It counts its runs, and a gate blocks it while a backlog is submitted."""

import itertools
import threading
import time
from collections.abc import Iterator


class Work:
    def __init__(self) -> None:
        self.started, self.gate, self.finished = threading.Event(), threading.Event(), threading.Event()
        self._remaining = itertools.count(-1, -1)
        self._start_times: Iterator[float] | None = None
        self.gate.set()

    def hold(self, runs: int) -> None:
        """Close the gate, and set ``finished`` after this many further runs."""
        for event in (self.started, self.gate, self.finished):
            event.clear()
        self._remaining = itertools.count(runs - 1, -1)

    def release(self, rate: float | None) -> None:
        """Open the gate. With a rate, the runs are evenly spaced, and that many start in each second."""
        self._start_times = itertools.count(time.perf_counter(), 1 / rate) if rate else None
        self.gate.set()

    def run(self) -> int:
        if not self.started.is_set():
            self.started.set()
        if not self.gate.is_set():
            self.gate.wait()
        if self._start_times is not None:
            time.sleep(max(0, next(self._start_times) - time.perf_counter()))
        if next(self._remaining) == 0:
            self.finished.set()
        return 1  # Huey does not store a result of None.


work = Work()
