"""Decides when to replace a process that runs handlers: after a number of tasks, or above a memory limit.

This protects against code that leaks. The worker restarts with the same process ID once no task is running, whereas a
child process is replaced between two tasks. Each process lowers the limits by a random amount of up to 10%, so that
workers which started together do not all restart at once.
"""

from typing import Final

import attrs

from tq import limits
from tq.system import Random

JITTER_DIVISOR: Final = 10


@attrs.frozen
class RecyclingLimits:
    """The limits for each process that runs handlers. None means no limit."""

    tasks_max: int | None = None
    memory_bytes_max: int | None = None

    @property
    def is_enabled(self) -> bool:
        return self.tasks_max is not None or self.memory_bytes_max is not None


NO_RECYCLING: Final = RecyclingLimits()


class RecyclingBudget:
    """One process's usage against its limits. The checks return the reason to recycle the process, or None."""

    def __init__(self, recycling: RecyclingLimits, random: Random) -> None:
        self._tasks_max = _apply_jitter(recycling.tasks_max, random)
        self._memory_bytes_max = _apply_jitter(recycling.memory_bytes_max, random)
        self._task_count = 0

    @property
    def has_memory_limit(self) -> bool:
        return self._memory_bytes_max is not None

    @property
    def tasks_left(self) -> int | None:
        return None if self._tasks_max is None else self._tasks_max - self._task_count

    def count_task(self) -> str | None:
        """Count a finished task, and return the reason to recycle if that reaches the limit."""
        self._task_count += 1
        if self._tasks_max is None or self._task_count < self._tasks_max:
            return None
        return f"--max-tasks reached (tasks run: {self._task_count})"

    def check_memory(self, rss_bytes: int) -> str | None:
        """Return the reason to recycle if the process uses too much memory.

        A process that is too large from the start still runs one task. Otherwise it would restart forever.
        """
        if self._memory_bytes_max is None or not self._task_count or rss_bytes <= self._memory_bytes_max:
            return None
        return f"--max-memory-mb reached (memory used: {rss_bytes // limits.MIB} MiB)"


def _apply_jitter(limit: int | None, random: Random) -> int | None:
    """Lower a limit by a random amount of up to 10%, so that processes do not all restart at the same time."""
    return None if limit is None else limit - random.below(limit // JITTER_DIVISOR + 1)
