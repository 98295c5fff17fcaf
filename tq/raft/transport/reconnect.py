"""When a peer is dialed again. Decides and waits for nothing: the shell and the simulator ask it.

- A connection that served for a while and ended is made anew at once: a process that was started anew is there already,
  and the first try costs nothing.
- Who cannot be reached, or refuses, is tried less and less often, up to once in PEER_DIAL_MS_MAX; a draw keeps the
  nodes of a cluster from knocking in step.
- **A peer that dials us is there**: however long the pause was going to be, it is over, and a try that has been under
  way for a while is made anew: what it sent went to a machine that was off. Else a node that came back would be heard,
  and hear nothing, for a second or for five.

A peer whose connections end as soon as they are made does not make this node dial without pause: that is what "for a
while" is about, and its own calls are as rare as its own pauses make them.
"""

from __future__ import annotations

from tq import limits
from tq.system import Clock, Random

STABLE_CONNECTION_MS = limits.PEER_RECONNECT_MS_MAX
"""So long a connection must have been of use to be made anew at once."""
STALLED_ATTEMPT_MS = 250
"""A try that takes longer is slow, or lost."""


class ReconnectBackoff:
    """
    Attributes:
        due_ms: when to dial, by the monotonic clock, while there is no connection.
    """

    def __init__(self, clock: Clock, random: Random) -> None:
        self.due_ms = clock.monotonic_ms()
        self._clock = clock
        self._random = random
        self._backoff_ms = limits.PEER_RECONNECT_MS_MIN
        self._attempt_started_ms: int | None = None  # of what is under way
        self._established_ms: int | None = None

    def on_attempt(self) -> None:
        """The peer is dialed now."""
        self._attempt_started_ms = self._clock.monotonic_ms()

    def on_established(self) -> None:
        """The peer is known: the connection can be used from now on."""
        self._established_ms = self._clock.monotonic_ms()

    def on_closed(self) -> None:
        """The connection is over, or there was none to be had."""
        now_ms = self._clock.monotonic_ms()
        self._attempt_started_ms = None
        served_ms = 0 if self._established_ms is None else now_ms - self._established_ms
        self._established_ms = None
        if served_ms >= STABLE_CONNECTION_MS:
            self._backoff_ms = limits.PEER_RECONNECT_MS_MIN
            self.due_ms = now_ms
            return
        self.due_ms = now_ms + self._backoff_ms // 2 + self._random.below(self._backoff_ms)
        self._backoff_ms = min(self._backoff_ms * 2, limits.PEER_RECONNECT_MS_MAX)

    def reset(self) -> None:
        """It is this node that ends the connection or the try, to make it anew: no pause has grown."""
        self._backoff_ms = limits.PEER_RECONNECT_MS_MIN

    def on_inbound_connection(self) -> bool:
        """It has dialed us, and said who it is. Returns whether the pause is over, or the
        try that is under way to be given up."""
        now_ms = self._clock.monotonic_ms()
        self._backoff_ms = limits.PEER_RECONNECT_MS_MIN
        self.due_ms = min(self.due_ms, now_ms)
        return self._attempt_started_ms is None or (
            self._established_ms is None and now_ms - self._attempt_started_ms >= STALLED_ATTEMPT_MS
        )
