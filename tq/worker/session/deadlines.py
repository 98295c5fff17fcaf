"""Detects a request that gets no response although its connection works.

A follower answers pings itself, but forwards the other requests to the leader. If it loses a response, the keepalive
notices nothing, and a worker would wait forever for its only claim. The worker therefore reconnects when a request is
overdue, which resends every unanswered request.

The times in this module come from a clock that stops while a message is partly transferred, because a request or its
response may be that message or wait behind it.

The requests in flight are sampled, so sending one costs nothing. An idle worker is sampled when it pings the broker, so
a deadline can be noticed up to two ping intervals late.
"""

from collections.abc import Mapping
from typing import Final

from tq.protocol.peer import PING_AFTER_MS

MARGIN_MS: Final = 15_000
"""How long a response may take beyond the wait that the request allows the broker. It must outlast a slow disk."""
SAMPLE_MS: Final = 1_000


class RequestDeadlines:
    """The ages of the requests in flight. Call ``has_overdue`` from the time ``next_sample_ms`` on."""

    def __init__(self, now_ms: int) -> None:
        self.next_sample_ms = now_ms
        self._sampled_ms = now_ms
        self._ages_ms: dict[int, int] = {}

    def has_overdue(self, waits_ms: Mapping[int, int], now_ms: int) -> bool:
        """Take a sample. ``waits_ms`` has the longest time for which the broker may hold each request, by its ID."""
        # In a longer interval, the worker itself was stalled, and the responses may be waiting in its socket.
        elapsed_ms = min(now_ms - self._sampled_ms, PING_AFTER_MS)
        self._sampled_ms, self.next_sample_ms = now_ms, now_ms + SAMPLE_MS
        self._ages_ms = {rid: self._ages_ms[rid] + elapsed_ms if rid in self._ages_ms else 0 for rid in waits_ms}
        return any(age_ms >= waits_ms[rid] + MARGIN_MS for rid, age_ms in self._ages_ms.items())
