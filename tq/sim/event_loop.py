"""The discrete-event loop that drives simulated Raft groups and broker clusters."""

from abc import ABC, abstractmethod
from collections.abc import Callable

from tq.sim.checkers.violation import InvariantViolation

IDLE_MS = 10  # How far time advances when no event is scheduled


class EventLoop(ABC):
    """A loop that advances virtual time from one event to the next.

    Attributes:
        now_ms: The true simulation time, from which the hosts' clocks may drift.
    """

    def __init__(self) -> None:
        self.now_ms = 0

    # ---- implemented by subclasses ----

    @abstractmethod
    def step(self) -> None:
        """Process all events that are due now."""

    @abstractmethod
    def _due_ms(self) -> int | None:
        """Return the time of the next event, which may be in the past, or None if no event is scheduled."""

    @abstractmethod
    def _pass_time(self, for_ms: int) -> None:
        """Advance every host's clock at its own rate."""

    # ---- the loop --------------------------------------------------------------------------------------

    def run(self, for_ms: int) -> None:
        """Process events until ``for_ms`` of simulated time has passed."""
        end_ms = self.now_ms + for_ms
        self.step()
        while self.now_ms < end_ms:
            self._advance(end_ms)
            self.step()

    def run_until(self, condition: Callable[[], bool], within_ms: int, description: str) -> int:
        """Run until ``condition`` is true, and return the elapsed ms. Raises ``InvariantViolation`` on a timeout."""
        start_ms = self.now_ms
        self.step()
        while not condition():
            if self.now_ms - start_ms > within_ms:
                raise InvariantViolation(
                    f"timed out after {within_ms} ms of simulated time, waiting for: {description}"
                )
            self._advance(None)
            self.step()
        return self.now_ms - start_ms

    def _advance(self, end_ms: int | None) -> None:
        """Advance time to the next event, but not beyond ``end_ms``."""
        due_ms = self._due_ms()
        # Time advances by at least 1 ms, even if the event is overdue.
        to_ms = self.now_ms + IDLE_MS if due_ms is None else max(self.now_ms + 1, due_ms)
        if end_ms is not None and to_ms > end_ms:
            to_ms = end_ms
        self._pass_time(to_ms - self.now_ms)
        self.now_ms = to_ms
