"""What strangers may cost: a share of one processor, for all that this process does for connections before it knows
them. The port for clients has one, and the port for other nodes has one of its own.
"Client" is who is known in the end.

Who says nothing costs little, and is bounded by number (``room.py`` of the broker, ``peer_table.py``). Anybody else
waits for a turn before its first bytes are read. What follows is measured: the handshake, the greeting, and the words
with which it is sent away. Turns are given while strangers have time left, and who turns out to be a client gets back
what it took. So a thousand workers that return at once wait for nobody but each other, and a flood of handshakes or
guessed keys takes no more than SHARE from a loop that is busy, however long one of them takes on this machine.

When more come than that, the newest is served first, because the client behind the oldest has given up. And who comes
from an address where clients have come from does not wait, as often as there were clients: so they return during a
flood, too. Other nodes are expected from where they were reached.

Rejected: a bound on their number alone. A handshake takes from 0.4 ms to 4, as the stranger chooses.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final, TypeVar

import trio

from tq import limits
from tq.errors import Backpressure
from tq.system import processor_s

SHARE: Final = 0.02
SPARE: Final = 0.1
"""Of the time that the loop is idle: what nobody else wants, strangers may have, and among them are clients that come
for the first time."""
BURST_S: Final = 0.1
PRICE_S: Final = 0.001
"""What one is taken to cost until that is known."""
LOOK_S: Final = 0.02
"""Clients that have come in give back their time meanwhile."""
WAIT_S: Final = 5.0
"""No client waits longer for the answer to HELLO."""

AWAY_PAUSE_S: Final = 0.02
"""After some were closed at the door, until the next are looked at."""

T = TypeVar("T")


class Strangers:
    def __init__(self, used_s: Callable[[], float] = processor_s) -> None:
        """used_s: processor time of this thread."""
        self.used_s = used_s
        self._left_s = BURST_S
        self._seen_s = 0.0
        self._loop_s = 0.0  # what the loop had used then
        self._waiting: dict[trio.Event, float] = {}  # since when; the newest last
        self._is_giving = False
        self._clients: Counter[str] = Counter()  # by address, those that may return without waiting

    async def turn(self) -> None:
        """Returns when the next one may cost something; PRICE_S is taken for it.
        Raises Backpressure: it takes too long."""
        came_s = trio.current_time()
        if not self._waiting and self._has_time(came_s):
            self.take(PRICE_S)
            return
        turn = trio.Event()
        self._waiting[turn] = came_s
        if not self._is_giving:
            self._is_giving = True
            trio.lowlevel.spawn_system_task(self._give_turns)
        try:
            await turn.wait()
        finally:
            self._waiting.pop(turn, None)
        if trio.current_time() - came_s >= WAIT_S:
            raise Backpressure("too many connections are arriving that do not authenticate", retry_after=1)

    async def _give_turns(self) -> None:
        while self._waiting:
            now_s = trio.current_time()
            oldest, came_s = next(iter(self._waiting.items()))
            if now_s - came_s >= WAIT_S:
                del self._waiting[oldest]
                oldest.set()
            elif not self._has_time(now_s):
                await trio.sleep(LOOK_S)
            else:
                self.take(PRICE_S)
                self._waiting.popitem()[0].set()
        self._is_giving = False

    def take(self, seconds: float) -> None:
        """Less than none: give back."""
        self._left_s = min(BURST_S, self._left_s - seconds)

    def _has_time(self, now_s: float) -> bool:
        loop_s = self.used_s()
        passed_s = now_s - self._seen_s
        idle_s = passed_s - (loop_s - self._loop_s)
        self._seen_s, self._loop_s = now_s, loop_s
        self.take(-passed_s * SHARE - max(0.0, idle_s) * SPARE)
        return self._left_s >= 0

    # ---- where clients come from -------------------------------------------------------------------------

    def remember(self, address: str) -> None:
        self._clients[address] += 1
        if len(self._clients) > limits.CONNECTIONS_MAX:
            del self._clients[next(iter(self._clients))]

    def recall(self, address: str) -> bool:
        """Whether one more may come from there as a client would."""
        left = self._clients.pop(address, 0)
        if left > 1:
            self._clients[address] = left - 1
        return left > 0


class Visit:
    """Of one connection, until it is known or gone."""

    def __init__(self, strangers: Strangers, address: str, *, is_expected: bool = False) -> None:
        """is_expected: the address was recalled for it."""
        self._strangers = strangers
        self._address = address
        self._is_expected = is_expected
        self._is_counted = False
        self._taken_s = 0.0
        self._spent_s = 0.0
        self._since_s = 0.0  # what the loop had used when it began to do something for this one

    async def turn(self) -> None:
        """Before its first bytes are read."""
        if not self._is_expected and not self._strangers.recall(self._address):
            self._since_s = self._strangers.used_s()  # before it waits: that ends a step
            self._is_counted = True
            await self._strangers.turn()
            self._taken_s += PRICE_S

    def spend(self, seconds: float) -> None:
        if self._is_counted:
            self._spent_s += seconds
            if self._spent_s > self._taken_s:
                self._strangers.take(self._spent_s - self._taken_s)
                self._taken_s = self._spent_s

    def know(self) -> None:
        """It is a client."""
        self._strangers.remember(self._address)
        self._spent_s = 0.0
        self.leave()

    def leave(self) -> None:
        """Idempotent."""
        if self._is_counted:
            self._is_counted = False
            self._strangers.take(self._spent_s - self._taken_s)

    def measure(self, step: Callable[..., T], *arguments: Any) -> T:
        """What the loop does for it."""
        if self._is_counted:
            self._since_s = self._strangers.used_s()
        try:
            return step(*arguments)
        finally:
            if self._is_counted:
                self.spend(self._strangers.used_s() - self._since_s)


class Measured(Generator[Any, Any, T]):
    """To be awaited instead of ``work``: ``visit`` pays for each step."""

    def __init__(self, visit: Visit, work: Coroutine[Any, Any, T]) -> None:
        self._visit = visit
        self._work = work

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def send(self, value: Any) -> Any:
        return self._visit.measure(self._work.send, value)

    def throw(self, *error: Any) -> Any:
        return self._visit.measure(self._work.throw, *error)


class Patience:
    """With strangers: so many at once, and then KNOCKS_PER_S. Who turns out to be none does not count.

    Each costs the loop a fraction of a millisecond. Without this, who knocks fast enough would have all of
    it. The others are accepted and closed at once, for a tenth of that: left to the kernel they would fill
    its queue, and it would keep everybody out.

    The last KNOCKS_PER_S of them are for addresses from where nobody else has come within a second. So a flood out of
    a few places keeps out nobody elsewhere.
    """

    def __init__(self, strangers: Strangers, now_s: float) -> None:
        self._strangers = strangers
        self._left = float(limits.KNOCKS_MAX)
        self._seen_s = now_s
        self._came: set[str] = set()  # from where, since then
        self._came_s = now_s

    def visit(self, address: str, now_s: float) -> Visit | None:
        """One more has come. None: it is to be closed."""
        self._left = min(limits.KNOCKS_MAX, self._left + (now_s - self._seen_s) * limits.KNOCKS_PER_S)
        self._seen_s = now_s
        if now_s - self._came_s >= 1:
            self._came, self._came_s = set(), now_s
        is_first = address not in self._came
        self._came.add(address)
        if self._left >= (1 if is_first else limits.KNOCKS_PER_S + 1):
            self._left -= 1
            return Visit(self._strangers, address)
        return Visit(self._strangers, address, is_expected=True) if self._strangers.recall(address) else None

    def know(self) -> None:
        """One of them was a client."""
        self._left += 1
