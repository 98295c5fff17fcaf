"""Requests that wait for a leader: there was one a moment ago, and there will be one again soon
(``broker/core/routing.py``).

They are asked again, in the order they came, when something has changed, or refused after HOLD_MS; what finds no leader
then is held on, but not for longer. Bounded in number and bytes; above that it is refused at once.
"""

from __future__ import annotations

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
    """
    Args:
        refusal: why nobody answers now (``Routing.refusal``).
    """

    def __init__(self, clock: Clock, refusal: Callable[[], NotLeader]) -> None:
        self._clock = clock
        self._no_leader_error = refusal
        self._held: deque[HeldRequest] = deque()
        self._bytes = 0
        self._redispatch_deadline_ms: int | None = None  # of the one that is asked for again just now

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, asker: Requester, message: m.Message) -> None:
        """Raises NotLeader: there is no room."""
        size = len(encode(message))
        if len(self._held) >= HELD_MAX or self._bytes + size > HELD_BYTES_MAX:
            raise self._no_leader_error()
        self._bytes += size
        until_ms = (
            self._clock.monotonic_ms() + HOLD_MS
            if self._redispatch_deadline_ms is None
            else self._redispatch_deadline_ms
        )
        self._held.append(HeldRequest(asker, message, size, until_ms))

    def release(self, ask: Callable[[Requester, m.Message], None]) -> None:
        """Something has changed: ask for all again, as if it came now. What finds no
        leader still is held anew, or refused."""
        held, self._held, self._bytes = self._held, deque(), 0
        for one in held:
            if not one.requester.is_closed:
                self._redispatch_deadline_ms = one.deadline_ms
                ask(one.requester, one.message)
        self._redispatch_deadline_ms = None

    def reject_expired(self) -> None:
        """Refuse what was held long enough."""
        now_ms = self._clock.monotonic_ms()
        while self._held and self._held[0].deadline_ms <= now_ms:
            one = self._held.popleft()
            self._bytes -= one.size
            one.requester.send_error(one.message.rid, self._no_leader_error())  # type: ignore[attr-defined]  # every request has one
