"""The leader's timer service: proposes an ``Advance`` command whenever a timer in the store is due.

Timers implement delays, backoff, expiry, timeouts, deadlines, cancellation grace periods and retention. For each kind
of timer, one command is in flight at a time. If a command processes a full slice, the next one follows immediately.
"""

import math
from collections.abc import Callable

from tq import limits
from tq.broker.core.periodic import Propose
from tq.errors import Backpressure, NotLeader
from tq.statemachine.commands import Advance, Timer
from tq.system import Random

COMMAND_BYTES = 16
TIMER_KINDS = [kind for kind in Timer if kind is not Timer.CRON]  # ``tick_crons.py`` handles schedules.
RATE_LIMIT_TIMERS = (Timer.QUEUE_LIMIT, Timer.KEY_LIMIT)


class TimerService:
    def __init__(
        self,
        next_due_ms: Callable[[Timer], int | None],
        now_ms: Callable[[], int],
        random: Random,
        propose: Propose,
        applied_index: Callable[[], int],
    ) -> None:
        """Create the service.

        Args:
            next_due_ms: Returns the time of the earliest timer of a kind. Only an applied entry can change it.
            now_ms: Returns the current time by the clock that timestamps log entries.
            applied_index: Returns the index of the last applied log entry.
        """
        self._next_due_ms = next_due_ms
        self._now_ms = now_ms
        self._random = random
        self._propose = propose
        self._applied_index = applied_index
        # The kinds of timers whose command has been proposed but not applied yet.
        self._in_flight: set[Timer] = set()
        self._checked_index = -1  # The applied index for which ``_due_ms`` is valid, or -1.
        self._due_ms: float = 0  # The time of the earliest timer of any kind.

    def run_once(self) -> None:
        """Propose an ``Advance`` command, which fires due timers, for each kind of timer that is due.

        A kind is skipped while its previous command has not been applied.
        """
        now_ms, index = self._now_ms(), self._applied_index()
        # Only an applied entry can change the timers, so the cached due time is valid while the index is unchanged.
        if index == self._checked_index and now_ms < self._due_ms:
            return
        first_ms = math.inf
        for kind in TIMER_KINDS:
            if kind not in self._in_flight:
                due_ms = self._next_due_ms(kind)
                if due_ms is not None:
                    first_ms = min(first_ms, due_ms)
                    if due_ms <= now_ms:
                        self._advance(kind)
        # The due time omits kinds with a command in flight. In that case, -1 makes the next call check again.
        self._checked_index = index if not self._in_flight else -1
        self._due_ms = first_ms

    def wait_ms(self) -> float:
        """Return how long the caller may sleep before the next ``run_once``, which is until the earliest timer is due.

        The due time is cached, and any applied log entry may change it. If the cache may be outdated, the result is 0.
        """
        is_current = self._checked_index == self._applied_index()
        return max(0, self._due_ms - self._now_ms()) if is_current else 0

    def rate_limit_delay_ms(self) -> float:
        """Return the time until a rate limit lets a blocked task start. It is negative if that is already due."""
        due_times = [at_ms for kind in RATE_LIMIT_TIMERS if (at_ms := self._next_due_ms(kind)) is not None]
        return min(due_times) - self._now_ms() if due_times else math.inf

    def _advance(self, kind: Timer) -> None:
        """Propose a command that fires a limited batch of the due timers of one kind.

        A timeout leads to a retry with a random backoff. The command carries the random bits, so that every node
        computes the same backoff.
        """
        command = Advance(int(kind), _slice_size(kind), self._random.below(1 << 32))
        try:
            self._propose(
                command, limits.ADVANCE_SLICE_TASKS, COMMAND_BYTES, lambda result, _: self._on_applied(kind, result)
            )
        except Backpressure, NotLeader:
            return  # The next tick tries again.
        self._in_flight.add(kind)

    def _on_applied(self, kind: Timer, result: object) -> None:
        """Propose the next batch of timers immediately if the applied one was full, because more may be due."""
        self._in_flight.discard(kind)
        if isinstance(result, int) and result >= _slice_size(kind):
            self._advance(kind)


def _slice_size(kind: Timer) -> int:
    """Return how many timers one command fires. Submitting a hook takes several times as long as a state change."""
    return limits.HOOK_SLICE_TASKS if kind is Timer.HOOK else limits.ADVANCE_SLICE_TASKS
