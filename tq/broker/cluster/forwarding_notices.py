"""Notifies clients that this follower is forwarding their requests, so that they can move to the leader.

The follower paces the notices, because only it can tell how many clients would move. Each move costs the leader two TLS
handshakes, and thousands of workers that moved together would overload it. A client that only reads gets no notice, and
keeps using its follower.

A client that stays, for example because it cannot reach the leader, is notified again at doubling intervals.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from tq import limits
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.requester import Requester
from tq.broker.core.routing import LeaderState, Router
from tq.protocol.messages import Forwarded

FIRST_DELAY_MS: Final = 100  # A program that makes a few requests and exits would gain nothing from a move.
REPEAT_MS_MIN: Final = 30 * limits.SECOND_MS
REPEAT_MS_MAX: Final = limits.HOUR_MS
NOTICES_PER_S: Final = 32


class ForwardingNotices:
    """Sends FORWARDED to the clients that accept it.

    Args:
        events_index: Returns the log index up to which all events have been sent to their subscribers.
    """

    def __init__(self, router: Router, deadlines: Deadlines, events_index: Callable[[], int]) -> None:
        self._router = router
        self._deadlines = deadlines
        self._events_index = events_index
        self._timers: dict[Requester, Deadline | None] = {}  # Every client that accepts notices, with its timer.
        self._due: dict[Requester, int] = {}  # Oldest first, each with the delay before its following notice.
        self._sent_count = 0  # In the current second, which starts with its first notice.

    def add_client(self, requester: Requester) -> None:
        """Record that a client accepts notices, until its connection closes."""
        if not requester.is_closed:
            self._timers[requester] = None
            requester.on_close[self] = partial(self._remove_client, requester)

    def on_relay_opened(self, requester: Requester) -> None:
        """Schedule a notice for a client whose first request to the current leader is being forwarded."""
        if requester in self._timers:
            self._schedule(requester, FIRST_DELAY_MS, REPEAT_MS_MIN)

    def _schedule(self, requester: Requester, delay_ms: int, repeat_ms: int) -> None:
        self._withdraw(requester)
        self._timers[requester] = self._deadlines.call_later(delay_ms, partial(self._on_due, requester, repeat_ms))

    def _withdraw(self, requester: Requester) -> None:
        self._due.pop(requester, None)
        if (timer := self._timers[requester]) is not None:
            timer.cancel()

    def _remove_client(self, requester: Requester) -> None:
        self._withdraw(requester)
        del self._timers[requester]

    def _on_due(self, requester: Requester, repeat_ms: int) -> None:
        self._due[requester] = repeat_ms
        self._send_due()

    def _start_next_second(self) -> None:
        self._sent_count = 0
        self._send_due()

    def _send_due(self) -> None:
        if self._router.is_serving:  # This node has become the leader, so its clients are in the right place.
            self._due.clear()
        while self._due and self._sent_count < NOTICES_PER_S:
            requester, repeat_ms = next(iter(self._due.items()))
            self._schedule(requester, repeat_ms, min(2 * repeat_ms, REPEAT_MS_MAX))
            if self._router.leader_state is LeaderState.REMOTE:
                if not self._sent_count:
                    self._deadlines.call_later(limits.SECOND_MS, self._start_next_second)
                self._sent_count += 1
                requester.send(Forwarded(self._router.leader_address, self._events_index()))
