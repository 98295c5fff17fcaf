"""When a process has lived long enough: after so many tasks, or above so much memory.

For code that leaks. The worker drains and begins anew under the same process id; a child process ends between two of
its tasks, alone. So that the workers of a fleet that were started together do not all pause at once, each life has
limits of its own, up to a tenth below the given ones.
"""

from __future__ import annotations

from typing import Final

import attrs

from tq import limits
from tq.system import Random

JITTER_DIVISOR: Final = 10


@attrs.frozen
class RecyclingLimits:
    """Of each process that runs handlers; None: no limit."""

    tasks_max: int | None = None
    memory_bytes_max: int | None = None

    @property
    def is_enabled(self) -> bool:
        return self.tasks_max is not None or self.memory_bytes_max is not None


NO_RECYCLING: Final = RecyclingLimits()


class RecyclingBudget:
    """Of one process. Its answers say why it should end now, or are None."""

    def __init__(self, recycling: RecyclingLimits, random: Random) -> None:
        self._tasks_max = _apply_jitter(recycling.tasks_max, random)
        self._memory_bytes_max = _apply_jitter(recycling.memory_bytes_max, random)
        self._task_count = 0

    @property
    def has_memory_limit(self) -> bool:
        """``grown`` is of use."""
        return self._memory_bytes_max is not None

    @property
    def tasks_left(self) -> int | None:
        return None if self._tasks_max is None else self._tasks_max - self._task_count

    def count_task(self) -> str | None:
        self._task_count += 1
        if self._tasks_max is None or self._task_count < self._tasks_max:
            return None
        return f"--max-tasks reached (tasks run: {self._task_count})"

    def check_memory(self, rss_bytes: int) -> str | None:
        """A process that is too large from the start still runs one task: it would else begin anew for ever."""
        if self._memory_bytes_max is None or not self._task_count or rss_bytes <= self._memory_bytes_max:
            return None
        return f"--max-memory-mb reached (memory used: {rss_bytes // limits.MIB} MiB)"


def _apply_jitter(limit: int | None, random: Random) -> int | None:
    return None if limit is None else limit - random.below(limit // JITTER_DIVISOR + 1)
