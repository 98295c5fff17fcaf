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
from tq.system import thread_cpu_s

CPU_SHARE: Final = 0.02
IDLE_SHARE: Final = 0.1
"""Of the time that the loop is idle: what nobody else wants, strangers may have, and among them are clients that come
for the first time."""
BURST_S: Final = 0.1
ESTIMATED_COST_S: Final = 0.001
"""What one is taken to cost until that is known."""
POLL_S: Final = 0.02
"""Clients that have come in give back their time meanwhile."""
WAIT_TIMEOUT_S: Final = 5.0
"""No client waits longer for the answer to HELLO."""

REJECT_PAUSE_S: Final = 0.02
"""After some were closed at the door, until the next are looked at."""

T = TypeVar("T")


class PreauthBudget:
    def __init__(self, used_s: Callable[[], float] = thread_cpu_s) -> None:
        """used_s: processor time of this thread."""
        self.cpu_time_s = used_s
        self._balance_s = BURST_S
        self._refilled_s = 0.0
        self._refill_cpu_s = 0.0  # what the loop had used then
        self._waiting: dict[trio.Event, float] = {}  # since when; the newest last
        self._is_dispatching = False
        self._passes: Counter[str] = Counter()  # by address, those that may return without waiting

    async def wait_for_turn(self) -> None:
        """Returns when the next one may cost something; PRICE_S is taken for it.
        Raises Backpressure: it takes too long."""
        came_s = trio.current_time()
        if not self._waiting and self._refill(came_s):
            self.charge(ESTIMATED_COST_S)
            return
        turn = trio.Event()
        self._waiting[turn] = came_s
        if not self._is_dispatching:
            self._is_dispatching = True
            trio.lowlevel.spawn_system_task(self._dispatch_turns)
        try:
            await turn.wait()
        finally:
            self._waiting.pop(turn, None)
        if trio.current_time() - came_s >= WAIT_TIMEOUT_S:
            raise Backpressure("too many connections are arriving that do not authenticate", retry_after=1)

    async def _dispatch_turns(self) -> None:
        while self._waiting:
            now_s = trio.current_time()
            oldest, came_s = next(iter(self._waiting.items()))
            if now_s - came_s >= WAIT_TIMEOUT_S:
                del self._waiting[oldest]
                oldest.set()
            elif not self._refill(now_s):
                await trio.sleep(POLL_S)
            else:
                self.charge(ESTIMATED_COST_S)
                self._waiting.popitem()[0].set()
        self._is_dispatching = False

    def charge(self, seconds: float) -> None:
        """Less than none: give back."""
        self._balance_s = min(BURST_S, self._balance_s - seconds)

    def _refill(self, now_s: float) -> bool:
        loop_s = self.cpu_time_s()
        passed_s = now_s - self._refilled_s
        idle_s = passed_s - (loop_s - self._refill_cpu_s)
        self._refilled_s, self._refill_cpu_s = now_s, loop_s
        self.charge(-passed_s * CPU_SHARE - max(0.0, idle_s) * IDLE_SHARE)
        return self._balance_s >= 0

    # ---- where clients come from -------------------------------------------------------------------------

    def add_pass(self, address: str) -> None:
        self._passes[address] += 1
        if len(self._passes) > limits.CONNECTIONS_MAX:
            del self._passes[next(iter(self._passes))]

    def use_pass(self, address: str) -> bool:
        """Whether one more may come from there as a client would."""
        left = self._passes.pop(address, 0)
        if left > 1:
            self._passes[address] = left - 1
        return left > 0


class PreauthTicket:
    """Of one connection, until it is known or gone."""

    def __init__(self, strangers: PreauthBudget, address: str, *, has_pass: bool = False) -> None:
        """is_expected: the address was recalled for it."""
        self._budget = strangers
        self._address = address
        self._has_pass = has_pass
        self._is_metered = False
        self._charged_s = 0.0
        self._spent_s = 0.0
        self._step_start_cpu_s = 0.0  # what the loop had used when it began to do something for this one

    async def wait_for_turn(self) -> None:
        """Before its first bytes are read."""
        if not self._has_pass and not self._budget.use_pass(self._address):
            self._step_start_cpu_s = self._budget.cpu_time_s()  # before it waits: that ends a step
            self._is_metered = True
            await self._budget.wait_for_turn()
            self._charged_s += ESTIMATED_COST_S

    def spend(self, seconds: float) -> None:
        if self._is_metered:
            self._spent_s += seconds
            if self._spent_s > self._charged_s:
                self._budget.charge(self._spent_s - self._charged_s)
                self._charged_s = self._spent_s

    def on_authenticated(self) -> None:
        """It is a client."""
        self._budget.add_pass(self._address)
        self._spent_s = 0.0
        self.close()

    def close(self) -> None:
        """Idempotent."""
        if self._is_metered:
            self._is_metered = False
            self._budget.charge(self._spent_s - self._charged_s)

    def measure(self, step: Callable[..., T], *arguments: Any) -> T:
        """What the loop does for it."""
        if self._is_metered:
            self._step_start_cpu_s = self._budget.cpu_time_s()
        try:
            return step(*arguments)
        finally:
            if self._is_metered:
                self.spend(self._budget.cpu_time_s() - self._step_start_cpu_s)


class Metered(Generator[Any, Any, T]):
    """To be awaited instead of ``work``: ``visit`` pays for each step."""

    def __init__(self, visit: PreauthTicket, work: Coroutine[Any, Any, T]) -> None:
        self._ticket = visit
        self._work = work

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def send(self, value: Any) -> Any:
        return self._ticket.measure(self._work.send, value)

    def throw(self, *error: Any) -> Any:
        return self._ticket.measure(self._work.throw, *error)


class AcceptLimiter:
    """With strangers: so many at once, and then KNOCKS_PER_S. Who turns out to be none does not count.

    Each costs the loop a fraction of a millisecond. Without this, who knocks fast enough would have all of
    it. The others are accepted and closed at once, for a tenth of that: left to the kernel they would fill
    its queue, and it would keep everybody out.

    The last KNOCKS_PER_S of them are for addresses from where nobody else has come within a second. So a flood out of
    a few places keeps out nobody elsewhere.
    """

    def __init__(self, strangers: PreauthBudget, now_s: float) -> None:
        self._budget = strangers
        self._tokens = float(limits.HANDSHAKES_MAX)
        self._refilled_s = now_s
        self._recent_addresses: set[str] = set()  # from where, since then
        self._window_start_s = now_s

    def admit(self, address: str, now_s: float) -> PreauthTicket | None:
        """One more has come. None: it is to be closed."""
        self._tokens = min(limits.HANDSHAKES_MAX, self._tokens + (now_s - self._refilled_s) * limits.HANDSHAKES_PER_S)
        self._refilled_s = now_s
        if now_s - self._window_start_s >= 1:
            self._recent_addresses, self._window_start_s = set(), now_s
        is_first = address not in self._recent_addresses
        self._recent_addresses.add(address)
        if self._tokens >= (1 if is_first else limits.HANDSHAKES_PER_S + 1):
            self._tokens -= 1
            return PreauthTicket(self._budget, address)
        return PreauthTicket(self._budget, address, has_pass=True) if self._budget.use_pass(address) else None

    def on_authenticated(self) -> None:
        """One of them was a client."""
        self._tokens += 1
