"""What tasks hand out by ``current().stream(part)`` in a simulated world. All of it is kept, so a test may listen when
they have ended."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tq.testing.quiescence import QUIESCENCE_MS
from tq.testing.runtime import SimRuntime
from tq.testing.time_skip import has_finished

if TYPE_CHECKING:
    from tq.testing.client import SimulatedDriver


class StreamWait:
    """Of one task, behind the first ``after``: what somebody waits for.

    Attributes:
        look_ms: when to ask whether anything is going to happen at all.
    """

    def __init__(self, world: SimRuntime, shell: SimulatedDriver, id: bytes, after: int) -> None:
        self._runtime = world
        self._driver = shell
        self._id = id
        self._after = after
        self._started_ms = world.now_ms

    def is_ready(self) -> bool:
        """Or no more will come."""
        return len(self._runtime.streamed_parts[self._id]) > self._after or has_finished(self._runtime, self._id)

    @property
    def next_check_ms(self) -> int:
        return self._runtime.now_ms + QUIESCENCE_MS + 1

    def check_quiescence(self) -> None:
        """Raises WaitTimeout."""
        self._driver.check_quiescence(self._started_ms)

    def take(self) -> tuple[list[bytes], bool]:
        """And whether that was all."""
        return self._runtime.streamed_parts[self._id][self._after :], has_finished(self._runtime, self._id)
