"""Decides when to reconnect to a peer. The TCP transport and the simulator do the waiting.

- A connection that was stable is reopened immediately, because a restarted peer may already be listening.
- Failed attempts back off exponentially, up to ``PEER_RECONNECT_MS_MAX``. Jitter keeps the nodes from retrying in step.
- **An inbound connection shows that the peer is running.** It ends the backoff, and restarts a stalled attempt, whose
  packets probably went to a machine that was off. Otherwise, a returning node could send but would receive nothing for
  up to five seconds.

A peer that closes connections immediately cannot cause a tight loop. Such connections do not count as stable, and the
peer's own backoff limits its inbound connections.
"""

from tq import limits
from tq.system import Clock, Random

STABLE_CONNECTION_MS = limits.PEER_RECONNECT_MS_MAX
"""How long a connection must have been established to be reopened without a backoff."""
STALLED_ATTEMPT_MS = 250
"""How long an attempt may take before it counts as stalled."""


class ReconnectBackoff:
    """The reconnection schedule for one peer.

    Attributes:
        due_ms: the monotonic time of the next attempt, while there is no connection.
    """

    def __init__(self, clock: Clock, random: Random) -> None:
        self.due_ms = clock.monotonic_ms()
        self._clock = clock
        self._random = random
        self._backoff_ms = limits.PEER_RECONNECT_MS_MIN
        self._attempt_started_ms: int | None = None  # None while there is no attempt or connection
        # When the current connection became usable, or None if it has not.
        self._established_ms: int | None = None

    def on_attempt(self) -> None:
        """Record the start of a connection attempt."""
        self._attempt_started_ms = self._clock.monotonic_ms()

    def on_established(self) -> None:
        """Record that the peer is identified and the connection is usable."""
        self._established_ms = self._clock.monotonic_ms()

    def on_closed(self) -> None:
        """Schedule the next connection attempt after a connection has closed or an attempt has failed.

        If the connection had lasted at least ``STABLE_CONNECTION_MS``, the backoff is reset and the next attempt is due
        immediately. Otherwise, the delay is 0.5 to 1.5 times the current backoff, and the backoff then doubles up to
        its limit.
        """
        now_ms = self._clock.monotonic_ms()
        self._attempt_started_ms = None
        established_for_ms = 0 if self._established_ms is None else now_ms - self._established_ms
        self._established_ms = None
        if established_for_ms >= STABLE_CONNECTION_MS:
            self._backoff_ms = limits.PEER_RECONNECT_MS_MIN
            self.due_ms = now_ms
            return
        self.due_ms = now_ms + self._backoff_ms // 2 + self._random.below(self._backoff_ms)
        self._backoff_ms = min(self._backoff_ms * 2, limits.PEER_RECONNECT_MS_MAX)

    def reset(self) -> None:
        """Reset the backoff, because this node is closing the connection in order to reopen it."""
        self._backoff_ms = limits.PEER_RECONNECT_MS_MIN

    def on_inbound_connection(self) -> bool:
        """End the backoff, because the peer has connected to this node and is therefore running.

        Return whether the caller should start a new outgoing connection now. That is the case if it is waiting for the
        backoff to end, or if its current attempt has been connecting for ``STALLED_ATTEMPT_MS`` or longer.
        """
        now_ms = self._clock.monotonic_ms()
        self._backoff_ms = limits.PEER_RECONNECT_MS_MIN
        self.due_ms = min(self.due_ms, now_ms)
        if self._attempt_started_ms is None:
            return True  # No attempt is in progress.
        is_still_connecting = self._established_ms is None
        return is_still_connecting and now_ms - self._attempt_started_ms >= STALLED_ATTEMPT_MS
