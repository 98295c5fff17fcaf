"""What tasks hand out by ``current().stream(part)`` in a simulated world. All of it is kept, so a test may listen when
they have ended."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tq.testing.quiescence import CALM_MS
from tq.testing.runtime import World
from tq.testing.time_skip import has_ended

if TYPE_CHECKING:
    from tq.testing.client import SimulatedShell


class Parts:
    """Of one task, behind the first ``after``: what somebody waits for.

    Attributes:
        look_ms: when to ask whether anything is going to happen at all.
    """

    def __init__(self, world: World, shell: SimulatedShell, id: bytes, after: int) -> None:
        self._world = world
        self._shell = shell
        self._id = id
        self._after = after
        self._began_ms = world.now_ms

    def are_there(self) -> bool:
        """Or no more will come."""
        return len(self._world.parts[self._id]) > self._after or has_ended(self._world, self._id)

    @property
    def look_ms(self) -> int:
        return self._world.now_ms + CALM_MS + 1

    def look(self) -> None:
        """Raises WaitTimeout."""
        self._shell.check_calm(self._began_ms)

    def take(self) -> tuple[list[bytes], bool]:
        """And whether that was all."""
        return self._world.parts[self._id][self._after :], has_ended(self._world, self._id)
