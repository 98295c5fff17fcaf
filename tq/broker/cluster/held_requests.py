"""Holds requests that need a leader while an election is in progress (see ``core/routing.py``).

Held requests are dispatched again, in their original order, whenever the leader or the connection to it changes. A
request that still finds no leader is held again with its original deadline, and is rejected ``HOLD_MS`` after it
arrived. The number and total size of held requests are limited. Beyond those limits, requests are rejected immediately.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import attrs

from tq import limits
from tq.broker.core.requester import Requester
from tq.broker.core.routing import HOLD_MS
from tq.errors import NotLeader
from tq.protocol import messages as m
from tq.protocol.codec import encode
from tq.system import Clock

HELD_MAX: Final = 10_000
HELD_BYTES_MAX: Final = 64 * limits.MIB


@attrs.frozen
class HeldRequest:
    requester: Requester
    message: m.Message
    size: int
    deadline_ms: int


class HeldRequests:
    """A bounded queue of requests that are waiting for a leader.

    Args:
        no_leader_error: Builds the error for a request that cannot be held any longer (``Router.not_leader_error``).
    """

    def __init__(self, clock: Clock, no_leader_error: Callable[[], NotLeader]) -> None:
        self._clock = clock
        self._no_leader_error = no_leader_error
        self._held: deque[HeldRequest] = deque()
        self._bytes = 0
        # While `release` dispatches a request again, this is the request's original deadline. The request keeps it if
        # it is held a second time.
        self._redispatch_deadline_ms: int | None = None

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, requester: Requester, message: m.Message) -> None:
        """Hold a request. Raise NotLeader if the queue is full."""
        size = len(encode(message))
        if len(self._held) >= HELD_MAX or self._bytes + size > HELD_BYTES_MAX:
            raise self._no_leader_error()
        self._bytes += size
        # If ``release`` is dispatching this request again, it keeps its original deadline.
        deadline_ms = (
            self._clock.monotonic_ms() + HOLD_MS
            if self._redispatch_deadline_ms is None
            else self._redispatch_deadline_ms
        )
        self._held.append(HeldRequest(requester, message, size, deadline_ms))

    def release(self, dispatch: Callable[[Requester, m.Message], None]) -> None:
        """Dispatch all held requests again. ``dispatch`` may hold or reject those that still find no leader."""
        held, self._held, self._bytes = self._held, deque(), 0
        for request in held:
            if not request.requester.is_closed:
                self._redispatch_deadline_ms = request.deadline_ms
                dispatch(request.requester, request.message)
        self._redispatch_deadline_ms = None

    def reject_expired(self) -> None:
        """Reject the requests whose deadline has passed."""
        now_ms = self._clock.monotonic_ms()
        while self._held and self._held[0].deadline_ms <= now_ms:
            request = self._held.popleft()
            self._bytes -= request.size
            # Every request has a rid.
            request.requester.send_error(request.message.rid, self._no_leader_error())  # type: ignore[attr-defined]
