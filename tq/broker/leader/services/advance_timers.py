"""Leader only: when a timer of the store is due, propose that the log acts on it.

Delays, backoffs, expiries, time-outs, deadlines, the grace of a cancel, results and finished tasks past their
time: all are ``Advance(kind, limit)``. One proposal of a kind is under way at a time; a full slice is followed
by the next at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from tq import limits
from tq.broker.core.periodic import Propose
from tq.errors import Backpressure, NotLeader
from tq.statemachine.commands import Advance, Timer
from tq.system import Random

COMMAND_BYTES = 16
TIMER_KINDS = [kind for kind in Timer if kind is not Timer.CRON]  # that one is for ``tick_crons.py``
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
        """next_due_ms: time of the first timer of a kind in the store, which only an applied entry changes. now_ms: log
        time."""
        self._next_due_ms = next_due_ms
        self._now_ms = now_ms
        self._random = random
        self._propose = propose
        self._applied_index = applied_index
        self._in_flight: set[Timer] = set()
        self._checked_index = -1  # applied when all kinds were looked at last
        self._due_ms: float = 0  # of the first of them, if none is under way

    def run_once(self) -> None:
        now_ms, index = self._now_ms(), self._applied_index()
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
        self._checked_index = index if not self._in_flight else -1
        self._due_ms = first_ms

    def wait_ms(self) -> float:
        """Until the first timer is due; 0 if that must be looked up."""
        is_known = self._checked_index == self._applied_index()
        return max(0, self._due_ms - self._now_ms()) if is_known else 0

    def rate_limit_delay_ms(self) -> float:
        """Until a rate lets tasks start that it holds up now; below 0: it does, and that is on its way."""
        due = [at_ms for kind in RATE_LIMIT_TIMERS if (at_ms := self._next_due_ms(kind)) is not None]
        return min(due) - self._now_ms() if due else math.inf

    def _advance(self, kind: Timer) -> None:
        command = Advance(int(kind), limits.ADVANCE_SLICE_TASKS, self._random.below(1 << 32))
        try:
            self._propose(
                command, limits.ADVANCE_SLICE_TASKS, COMMAND_BYTES, lambda answer, _: self._on_applied(kind, answer)
            )
        except (Backpressure, NotLeader):
            return  # the next look tries again
        self._in_flight.add(kind)

    def _on_applied(self, kind: Timer, answer: object) -> None:
        self._in_flight.discard(kind)
        if isinstance(answer, int) and answer >= limits.ADVANCE_SLICE_TASKS:
            self._advance(kind)
