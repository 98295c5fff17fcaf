"""How far this node's wall clock is from those of the others, and what follows from that.

Every few seconds all nodes are asked for their time. The median of this clock and those of all other voters that were
ever heard is taken as right: one that is wrong moves it little. Beyond CLOCK_OFFSET_WARN_MS that is said; beyond
CLOCK_OFFSET_LEAD_MS_MAX the node should not lead, because the times that people read are written by the leader. Log
time is safe from it anyway (``broker/replica/log_time.py``).

What was heard is kept against the monotonic clock, so that a jump of our own wall clock is ours,
also towards a node that is down now. Two clocks that differ say nothing about which of them is
wrong: then both warn, and neither gives way.
"""

from __future__ import annotations

import enum
import statistics
from collections.abc import Callable, Sequence
from typing import Final

from tq import limits
from tq.broker.cluster.status_fanout import RequestStatus
from tq.system import Clock

POLL_INTERVAL_MS: Final = 5_000
RESPONSE_AGE_MS_MAX: Final = 1_000  # an answer that took longer says little about now
CLOCKS_MIN: Final = 3  # to say which of them is wrong


class ClockState(enum.Enum):
    OK = "ok"
    WARN = "warn"
    FAR = "far"


class ClockSkewMonitor:
    """
    Args:
        others, voters: all, and those whose clocks count.
        ask: ask all others; each answer goes to ``reported``, then the argument is called once.
        changed: called with the state before, when it has changed.
    """

    def __init__(
        self, clock: Clock, others: Sequence[str], voters: Sequence[str], ask: RequestStatus, changed: Callable[[ClockState], None],
    ) -> None:  # fmt: skip
        self._clock = clock
        self._peer_ids = others
        self._voters = voters
        self._request_status = ask
        self._on_change = changed
        self._requested_ms = self._next_poll_ms = clock.monotonic_ms()
        self._peer_epochs_ms: dict[str, int] = {}
        self.offset_ms = 0  # ours less the median; positive: ours is ahead
        self.state = ClockState.OK

    def run_once(self) -> None:
        now_ms = self._clock.monotonic_ms()
        if self._peer_ids and now_ms >= self._next_poll_ms:
            self._requested_ms, self._next_poll_ms = now_ms, now_ms + POLL_INTERVAL_MS
            self._request_status(lambda _answers: self.evaluate())

    def on_report(self, peer: str, wall_ms: int) -> None:
        now_ms = self._clock.monotonic_ms()
        if peer in self._peer_ids and now_ms - self._requested_ms <= RESPONSE_AGE_MS_MAX:
            self._peer_epochs_ms[peer] = wall_ms - now_ms

    def evaluate(self) -> None:
        """Compare all clocks that are known."""
        offsets_ms = self._offsets_ms()
        self.offset_ms = -self._median_ms(offsets_ms)
        distance_ms = abs(self.offset_ms)
        if len(offsets_ms) + 1 < CLOCKS_MIN:
            distance_ms = max((abs(offset_ms) for offset_ms in offsets_ms.values()), default=0)
        before, self.state = self.state, self._classify(distance_ms, is_known=len(offsets_ms) + 1 >= CLOCKS_MIN)
        if self.state is not before:
            self._on_change(before)

    def is_too_skewed(self, peer: str) -> bool:
        """Whether the peer should not lead either."""
        offsets_ms = self._offsets_ms()
        if peer not in offsets_ms or len(offsets_ms) + 1 < CLOCKS_MIN:
            return False
        return abs(offsets_ms[peer] - self._median_ms(offsets_ms)) > limits.CLOCK_OFFSET_LEAD_MS_MAX

    # ---- inside -----------------------------------------------------------------------------------

    def _offsets_ms(self) -> dict[str, int]:
        """The other clocks less ours."""
        ours_ms = self._clock.wall_ms() - self._clock.monotonic_ms()
        heard_ms = self._peer_epochs_ms
        return {peer: heard_ms[peer] - ours_ms for peer in self._voters if peer in heard_ms}

    def _median_ms(self, offsets_ms: dict[str, int]) -> int:
        return statistics.median_low([0, *offsets_ms.values()])

    def _classify(self, distance_ms: int, *, is_known: bool) -> ClockState:
        if is_known and distance_ms > limits.CLOCK_OFFSET_LEAD_MS_MAX:
            return ClockState.FAR
        return ClockState.WARN if distance_ms > limits.CLOCK_OFFSET_WARN_MS else ClockState.OK
