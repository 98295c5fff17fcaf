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
from tq.broker.core.requester import Asker
from tq.broker.core.routing import HOLD_MS
from tq.errors import NotLeader
from tq.protocol import messages as m
from tq.protocol.codec import encode
from tq.system import Clock

HELD_MAX: Final = 10_000
HELD_BYTES_MAX: Final = 64 * limits.MIB


@attrs.frozen
class Held:
    asker: Asker
    message: m.Message
    size: int
    until_ms: int


class HeldRequests:
    """
    Args:
        refusal: why nobody answers now (``Routing.refusal``).
    """

    def __init__(self, clock: Clock, refusal: Callable[[], NotLeader]) -> None:
        self._clock = clock
        self._refusal = refusal
        self._held: deque[Held] = deque()
        self._bytes = 0
        self._until_ms: int | None = None  # of the one that is asked for again just now

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, asker: Asker, message: m.Message) -> None:
        """Raises NotLeader: there is no room."""
        size = len(encode(message))
        if len(self._held) >= HELD_MAX or self._bytes + size > HELD_BYTES_MAX:
            raise self._refusal()
        self._bytes += size
        until_ms = self._clock.monotonic_ms() + HOLD_MS if self._until_ms is None else self._until_ms
        self._held.append(Held(asker, message, size, until_ms))

    def release(self, ask: Callable[[Asker, m.Message], None]) -> None:
        """Something has changed: ask for all again, as if it came now. What finds no
        leader still is held anew, or refused."""
        held, self._held, self._bytes = self._held, deque(), 0
        for one in held:
            if not one.asker.is_closed:
                self._until_ms = one.until_ms
                ask(one.asker, one.message)
        self._until_ms = None

    def look(self) -> None:
        """Refuse what was held long enough."""
        now_ms = self._clock.monotonic_ms()
        while self._held and self._held[0].until_ms <= now_ms:
            one = self._held.popleft()
            self._bytes -= one.size
            one.asker.send_error(one.message.rid, self._refusal())  # type: ignore[attr-defined]  # every request has one
