"""Reads the partial results of ``current().stream(part)`` in a simulation.

The simulation keeps all of them, so a test can read them even after the task has finished.
"""

from tq.model.streams import StreamEntry
from tq.testing.quiescence import QUIESCENCE_MS, WaitMonitor
from tq.testing.runtime import SimRuntime
from tq.testing.time_skip import has_finished


class StreamWait:
    """A wait for one task's stream entries after the offset ``after``."""

    def __init__(self, runtime: SimRuntime, driver: WaitMonitor, id: bytes, after: int) -> None:
        self._runtime = runtime
        self._driver = driver
        self._id = id
        self._after = after
        self._started_ms = runtime.now_ms

    def is_ready(self) -> bool:
        """Return whether new results are available or the task has finished."""
        return self._runtime.streamed_parts[self._id].last > self._after or has_finished(self._runtime, self._id)

    @property
    def next_check_ms(self) -> int:
        """The virtual time at which to check next whether this wait would never end.

        That check applies only to a wait that has lasted longer than ``QUIESCENCE_MS``, which is why 1 is added.
        """
        return self._runtime.now_ms + QUIESCENCE_MS + 1

    def check_quiescence(self) -> None:
        """Raise ``WaitTimeout`` if the wait would never end."""
        self._driver.check_quiescence(self._started_ms)

    def take(self) -> tuple[list[StreamEntry], bool]:
        """Return the next partial results, and whether the task has finished and no results remain."""
        buffer = self._runtime.streamed_parts[self._id]
        # Limit the offset to the last entry, because an offset beyond it would restart reading at the oldest one.
        entries, last, _has_gap = buffer.read(min(self._after, buffer.last))
        return entries, last == buffer.last and has_finished(self._runtime, self._id)
