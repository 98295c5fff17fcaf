"""Decides when a worker restarts itself, and what happens to its tasks. ``restarts.py`` carries out the decisions.

A repair must do less harm than the fault. A process that is worn out or may be damaged therefore *retires*: it stops
claiming, and restarts when its healthy tasks have finished. A wrong suspicion then costs only an import. The worker
interrupts a task only if that task is blocked, or if the process cannot continue.
"""

import enum
from collections.abc import Collection
from typing import Final

from tq.worker.attempts.attempt import RunningAttempt

PAUSE_MS_MIN: Final = 1_000
PAUSE_MS_MAX: Final = 25_000
STUCK_MS: Final = 30_000  # A process retires if a handler is stuck and no slot has become free for this long.
SUSPICION_MS: Final = 5_000
SUSPICIOUS_FAILURES: Final = 2  # Of waits that end earlier with their own timeout, as a connection pool's do.
BLOCKED_MS_MAX: Final = 60_000  # For a wait that another thread might still end.
TIMEOUT_MARGIN_MS: Final = 2_000
EARLY_RETURNS_MAX: Final = 3  # A task that always hangs must eventually reach its timeout.
RETURN_BACKOFF: Final = (1, 6, 36)  # A task that is blocked again may just be slow, so it gets this many times as long.


class Step(enum.Enum):
    """What a retiring process does next."""

    PAUSE = enum.auto()  # Claim nothing, and let the running tasks finish.
    REPLACE = enum.auto()  # The same, while a replacement process uses the free slots.
    CLAIM = enum.auto()  # Claim tasks as usual, because there is no replacement.
    WAIT = enum.auto()  # Claim nothing although there is no replacement, because the process is unfit.
    RESTART = enum.auto()


class Retirement:
    """Finds a moment at which a process can restart without interrupting a task, and keeps its queues served.

    Attributes:
        is_unfit: Whether the process must not claim again without a replacement.
    """

    def __init__(self, reason: str, drain_ms: int, now_ms: int, *, allows_replacement: bool = True) -> None:
        self.reason = reason
        self._allows_replacement = allows_replacement
        self.is_unfit = False
        self._pause_ms = min(max(drain_ms, PAUSE_MS_MIN), PAUSE_MS_MAX)
        self._pause_until_ms = now_ms + self._pause_ms
        self._long_fences: set[int] = set()  # The attempts that were running when no replacement was available.

    def next_step(self, running: Collection[RunningAttempt], now_ms: int, *, replacement_failed: bool = False) -> Step:
        healthy = [attempt for attempt in running if not attempt.is_abandoned]
        if not healthy:
            return Step.RESTART
        fences = {attempt.fence for attempt in healthy}
        if replacement_failed or (self.is_unfit and not self._allows_replacement):
            self._long_fences = fences
        if self._long_fences & fences:
            return Step.WAIT if self.is_unfit else Step.CLAIM
        if self._long_fences:  # The pauses grow, so that a worker that always has some long task restarts too.
            self._pause_ms *= 2
            self._long_fences, self._pause_until_ms = set(), now_ms + self._pause_ms
        if now_ms < self._pause_until_ms:
            return Step.PAUSE
        if self._allows_replacement:
            return Step.REPLACE
        self._long_fences = fences
        return Step.CLAIM


def suspects_damage(blocked_ms: int, failure_count: int) -> bool:
    """Return whether to retire, given the longest blocked wait and the number of attempts that failed in such waits."""
    return blocked_ms >= SUSPICION_MS or failure_count >= SUSPICIOUS_FAILURES


def should_return(blocked_ms: int, return_count: int, *, is_hopeless: bool) -> bool:
    """Return whether a task that is blocked after an interrupt goes back to its queue, without using an attempt.

    ``is_hopeless`` means that no thread is left to end the wait, or that the attempt is about to fail anyway.
    """
    if is_hopeless and return_count < EARLY_RETURNS_MAX:
        return blocked_ms >= SUSPICION_MS
    return blocked_ms >= BLOCKED_MS_MAX * RETURN_BACKOFF[min(return_count, len(RETURN_BACKOFF) - 1)]


def is_about_to_time_out(attempt: RunningAttempt, now_ms: int) -> bool:
    return attempt.timeout_ms is not None and now_ms + TIMEOUT_MARGIN_MS >= attempt.started_ms + attempt.timeout_ms


def may_block_loop(blocker: RunningAttempt, dependents: Collection[RunningAttempt], now_ms: int) -> bool:
    """Return whether an attempt may exceed ``--max-blocked``. ``dependents`` are the attempts that need the loop."""
    return (
        blocker.timeout_ms is not None
        and now_ms < blocker.started_ms + blocker.timeout_ms
        and blocker.stop_reason is None
        and all(attempt is blocker or attempt.is_abandoned for attempt in dependents)
    )
