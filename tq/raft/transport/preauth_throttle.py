"""Limits the CPU time that unauthenticated connections can use.

The client port and the peer port each have their own budget. Here, "client" means any connection that authenticates.

A connection that sends nothing costs little, and is limited by count (``broker/server/connection_limits.py`` and
``peer_table.py``). Any other connection waits for budget before its first bytes are read. Its handshake, greeting and
rejection are then metered. Connections proceed while the budget is positive. A connection that authenticates gets a
refund, and adds as much again. That pays for the clients that gave up during their handshake, which look like a flood.
Thousands of workers that reconnect together therefore wait only for each other. A flood of handshakes or guessed keys
takes at most ``CPU_SHARE`` of a busy event loop on any hardware, plus as much as the successful handshakes take.

A connection that times out while it waits is not charged. ``AcceptLimiter`` limits those. Charging them would keep the
budget negative for as long as the rejected clients retry, so that none of them could ever authenticate.

Under overload, the newest connection is served first, because the client of the oldest has probably given up. Each
authentication earns its address one *exemption*, which lets a later connection skip the wait, so that clients can
reconnect during a flood. A peer's address earns an exemption when this node reaches the peer there.

A limit on the number of handshakes alone was rejected, because the sender can make each one cost from 0.4 ms to 4 ms.
"""

from collections import Counter
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final

import attrs
import trio

from tq import limits
from tq.errors import Backpressure
from tq.system import thread_cpu_s

CPU_SHARE: Final = 0.02
IDLE_SHARE: Final = 0.1
"""The additional share of the event loop's idle time. It helps clients that are connecting for the first time."""
BURST_S: Final = 0.1
ESTIMATED_COST_S: Final = 0.001
"""The least CPU time that is charged in advance for each connection."""
ESTIMATE_WEIGHT: Final = 0.1
"""How much each successful handshake moves the advance charge toward its own cost."""
POLL_S: Final = 0.02
"""How often an exhausted budget is checked again. Refunds can replenish it in the meantime."""
WAIT_TIMEOUT_S: Final = 5.0
"""The longest wait for CPU budget. No client waits longer than this for the response to HELLO."""

REJECT_PAUSE_S: Final = 0.02
"""How long a listener pauses after it has closed connections above the rate limit."""


@attrs.define(eq=False)
class _Waiter:
    arrived_s: float
    wakeup: trio.Event = attrs.field(factory=trio.Event)
    charged_s: float = 0.0  # This stays 0 if the wait times out.


class PreauthBudget:
    """A token bucket of CPU seconds that all unauthenticated connections of one port share."""

    def __init__(self, cpu_time_s: Callable[[], float] = thread_cpu_s) -> None:
        """Create a full budget. ``cpu_time_s`` returns the CPU time of the event loop's thread."""
        self.cpu_time_s = cpu_time_s
        # An estimate that is too low would admit hundreds of handshakes on credit. If their clients then gave up, the
        # debt would lock out all others.
        self._estimate_s = ESTIMATED_COST_S
        self._balance_s = BURST_S  # The CPU seconds that are still available. The balance can be negative.
        # The clock time at which CPU seconds were last added to the balance.
        self._refilled_s = 0.0
        self._refill_cpu_s = 0.0  # the thread's CPU time at the last refill
        self._waiting: dict[_Waiter, None] = {}  # newest last
        self._is_admitting_waiters = False  # The background task that wakes the waiting connections is running.
        # By address, how many connections may skip the wait. Each authentication earns one.
        self._exemptions: Counter[str] = Counter()

    async def wait_for_budget(self) -> float:
        """Wait for budget, and then charge and return the connection's estimated cost.

        Raises Backpressure if the wait lasts ``WAIT_TIMEOUT_S``.
        """
        arrived_s = trio.current_time()
        if not self._waiting and self._refill(arrived_s):  # ``_refill`` returns whether any budget is available.
            self.charge(self._estimate_s)
            return self._estimate_s
        waiter = _Waiter(arrived_s)
        self._waiting[waiter] = None
        if not self._is_admitting_waiters:
            self._is_admitting_waiters = True
            trio.lowlevel.spawn_system_task(self._admit_waiters)
        try:
            await waiter.wakeup.wait()
        finally:
            self._waiting.pop(waiter, None)
        if not waiter.charged_s:
            raise Backpressure("too many connections are arriving that do not authenticate", retry_after=1)
        return waiter.charged_s

    async def _admit_waiters(self) -> None:
        """Let the waiting connections proceed, newest first, as the CPU budget allows.

        Waiters that have timed out are woken without being charged.
        """
        while self._waiting:
            now_s = trio.current_time()
            oldest = next(iter(self._waiting))
            if now_s - oldest.arrived_s >= WAIT_TIMEOUT_S:
                del self._waiting[oldest]
                oldest.wakeup.set()
            elif not self._refill(now_s):
                await trio.sleep(POLL_S)
            else:
                newest, _ = self._waiting.popitem()
                newest.charged_s = self._estimate_s
                self.charge(newest.charged_s)
                newest.wakeup.set()
        self._is_admitting_waiters = False

    def observe_cost(self, seconds: float) -> None:
        """Update the advance charge with the CPU time of a successful handshake."""
        self._estimate_s += (min(max(seconds, ESTIMATED_COST_S), BURST_S) - self._estimate_s) * ESTIMATE_WEIGHT

    def charge(self, seconds: float) -> None:
        """Charge CPU time to the budget. A negative amount is a refund."""
        self._balance_s = min(BURST_S, self._balance_s - seconds)

    def _refill(self, now_s: float) -> bool:
        """Add CPU seconds to the budget for the time since the last call, and return whether any budget is available.

        The budget grows by ``CPU_SHARE`` of the elapsed time, plus ``IDLE_SHARE`` of the time in which this thread was
        idle. The amount is added as a negative charge.
        """
        cpu_s = self.cpu_time_s()
        elapsed_s = now_s - self._refilled_s
        idle_s = elapsed_s - (cpu_s - self._refill_cpu_s)
        self._refilled_s, self._refill_cpu_s = now_s, cpu_s
        self.charge(-elapsed_s * CPU_SHARE - max(0.0, idle_s) * IDLE_SHARE)
        return self._balance_s >= 0

    # ---- exemptions ------------------------------------------------------------------------------------------

    def add_exemption(self, address: str) -> None:
        """Let one later connection from ``address`` proceed without waiting for CPU budget.

        The number of addresses is limited, and the oldest is forgotten first.
        """
        self._exemptions[address] += 1
        if len(self._exemptions) > limits.CONNECTIONS_MAX:
            del self._exemptions[next(iter(self._exemptions))]

    def use_exemption(self, address: str) -> bool:
        """Use up one of the address's exemptions, and return whether it had any."""
        exemptions = self._exemptions.pop(address, 0)
        if exemptions > 1:
            self._exemptions[address] = exemptions - 1
        return exemptions > 0


class PreauthTicket:
    """The CPU account of one connection, until it authenticates or closes."""

    def __init__(self, budget: PreauthBudget, address: str, *, is_exempt: bool = False) -> None:
        """Open the account. ``is_exempt`` means that this connection is already exempt from waiting for CPU budget."""
        self._budget = budget
        self._address = address
        self._is_exempt = is_exempt
        self._is_metered = False  # The connection's CPU time is currently charged to the shared budget.
        self._charged_s = 0.0  # The CPU time charged so far, including an estimate that is charged in advance.
        self._spent_s = 0.0  # The CPU time that the connection has actually used.
        self._measuring_since_cpu_s = 0.0  # The thread's CPU time when the connection's task last resumed.

    async def wait_for_budget(self) -> None:
        """Wait until this connection may be read, and start metering it, unless it is exempt.

        Raises Backpressure if the wait times out.
        """
        if not self._is_exempt and not self._budget.use_exemption(self._address):
            self._charged_s = await self._budget.wait_for_budget()
            # CPU time that the connection's task used before this point is not charged.
            self._measuring_since_cpu_s = self._budget.cpu_time_s()
            self._is_metered = True

    def spend(self, seconds: float) -> None:
        """Record CPU time used for this connection, and charge the shared budget for any that was not already charged.

        An estimated cost was charged in advance when the connection was allowed to proceed. A connection that is exempt
        or has authenticated is not metered, and is not charged.
        """
        if self._is_metered:
            self._spent_s += seconds
            if self._spent_s > self._charged_s:
                self._budget.charge(self._spent_s - self._charged_s)
                self._charged_s = self._spent_s

    def on_authenticated(self) -> None:
        """Refund this connection's CPU time to the shared budget, and add as much again.

        The address also earns an exemption: its next connection does not have to wait for CPU budget.
        """
        self._budget.add_exemption(self._address)
        if self._is_metered:
            self._is_metered = False
            self._budget.observe_cost(self._spent_s)
            self._budget.charge(-self._charged_s - self._spent_s)

    def close(self) -> None:
        """Stop metering, and refund the part of the advance charge that was not used. This may be called more than
        once.
        """
        if self._is_metered:
            self._is_metered = False
            self._budget.charge(self._spent_s - self._charged_s)

    def measure[T](self, step: Callable[..., T], *arguments: Any) -> T:
        """Call ``step``, and charge its CPU time if this connection is metered.

        ``step`` itself can start or end the metering, so the flag is checked both before and after the call.
        """
        if self._is_metered:
            self._measuring_since_cpu_s = self._budget.cpu_time_s()
        try:
            return step(*arguments)
        finally:
            if self._is_metered:
                self.spend(self._budget.cpu_time_s() - self._measuring_since_cpu_s)


class Metered[T](Generator[Any, Any, T]):
    """An awaitable that wraps the coroutine ``work``, and charges the CPU time of each of its steps to a ticket."""

    def __init__(self, ticket: PreauthTicket, work: Coroutine[Any, Any, T]) -> None:
        self._ticket = ticket
        self._work = work

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def send(self, value: Any) -> Any:
        return self._ticket.measure(self._work.send, value)

    def throw(self, *error: Any) -> Any:
        return self._ticket.measure(self._work.throw, *error)


class AcceptLimiter:
    """A token bucket that limits the rate of new connections. Connections that authenticate are refunded.

    Each connection costs the event loop a fraction of a millisecond, so a fast enough flood could use all of its time.
    Connections above the limit are accepted and closed immediately, which costs a tenth as much. Leaving them in the
    kernel's backlog would fill it and block all clients.

    The last ``HANDSHAKES_PER_S`` tokens are reserved for addresses that have not connected in the current second, so a
    flood from a few addresses does not block the others.
    """

    def __init__(self, budget: PreauthBudget, now_s: float) -> None:
        """Start with a full bucket. ``budget`` is the CPU time that the admitted connections share until they
        authenticate.
        """
        self._budget = budget
        self._tokens = float(limits.HANDSHAKES_MAX)
        self._refilled_s = now_s
        # The addresses that have connected in the current second, which began at `_window_start_s`.
        self._recent_addresses: set[str] = set()
        self._window_start_s = now_s

    def admit(self, address: str, now_s: float) -> PreauthTicket | None:
        """Return a ticket that tracks a new connection's CPU time, or None if the connection must be closed.

        Each connection costs one token. If none is available, an address is still admitted if it holds an exemption.
        """
        self._tokens = min(limits.HANDSHAKES_MAX, self._tokens + (now_s - self._refilled_s) * limits.HANDSHAKES_PER_S)
        self._refilled_s = now_s
        if now_s - self._window_start_s >= 1:
            self._recent_addresses, self._window_start_s = set(), now_s
        is_first = address not in self._recent_addresses
        self._recent_addresses.add(address)
        if self._tokens >= (1 if is_first else limits.HANDSHAKES_PER_S + 1):
            self._tokens -= 1
            return PreauthTicket(self._budget, address)
        return PreauthTicket(self._budget, address, is_exempt=True) if self._budget.use_exemption(address) else None

    def on_authenticated(self) -> None:
        """Refund the token of a connection that has authenticated."""
        self._tokens += 1
