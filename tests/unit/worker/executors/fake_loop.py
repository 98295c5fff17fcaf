"""A fake event loop for tests of executors."""

import queue
from collections.abc import Callable


class Loop:
    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.wakes = 0

    def soon(self, function: Callable[[], None]) -> None:
        self._calls.put(function)

    def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._calls.get(timeout=20)()
            self.wakes += 1
