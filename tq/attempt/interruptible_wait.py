"""A blocking wait during which the worker can still stop the handler.

A thread that is blocked in a C call does not receive ``Stopped`` until that call returns (see ``interrupt.py``).
Cancelling an attempt therefore wakes its waiting threads. They then poll for a while, and the exception is delivered
between two polls. A handler that was cancelled earlier, and saves a last checkpoint while unwinding, waits normally.
"""

from collections.abc import Callable
from typing import Final

from tq.errors import TqError
from tq.util.interrupt_safe import Event
from tq.verdicts import Stopped

POLL_S: Final = 0.01
POLLS_MAX: Final = 200


class InterruptibleWait:
    """A handler thread's blocking wait for the broker's response, which the worker can still interrupt."""

    def __init__(self) -> None:
        self._event = Event()  # Set by a result, or by the attempt's cancellation.
        self.is_resolved = False
        self._error: TqError | None = None

    def resolve(self, error: TqError | None) -> None:
        """End the wait, because the broker has responded. If ``error`` is not None, the waiting thread raises it."""
        self._error = error
        self.is_resolved = True
        self._event.set()

    def wake(self) -> None:
        """Make the waiting thread poll, so that it can be interrupted. Called when its context is cancelled."""
        self._event.set()

    def wait(self, is_abandoned: Callable[[], bool] = lambda: False) -> None:
        """Block until ``resolve`` is called, and raise the error that it was given, if any.

        Once ``is_abandoned`` returns True, this method raises ``Stopped`` itself.
        """
        if not is_abandoned():
            self._event.wait()
        if not self.is_resolved:
            self._event.clear()
            for _ in range(POLLS_MAX):
                if self.is_resolved or is_abandoned() or self._event.wait(POLL_S):
                    break
            while not self.is_resolved:
                if is_abandoned():
                    raise Stopped
                self._event.wait()
                self._event.clear()
        if self._error is not None:
            raise self._error
