"""``Handoff``, which passes one value from any thread to a handler's waiting thread or coroutine."""

from collections import deque
from collections.abc import Callable
from contextlib import suppress

from tq.attempt.checkpoints import create_loop_event
from tq.attempt.interruptible_wait import InterruptibleWait
from tq.attempt.state import AttemptState


class Handoff[T]:
    """A value that arrives later. Unlike a ``Future``, it has no lock that an interrupted thread could leave locked."""

    def __init__(self) -> None:
        self._values: list[T] = []
        self._callbacks: deque[Callable[[T], object]] = deque()

    @property
    def is_set(self) -> bool:
        return bool(self._values)

    def set(self, value: T) -> None:
        """Provide the value. Only the first call counts."""
        self._values.append(value)
        self._run_callbacks()

    def when_set(self, callback: Callable[[T], object]) -> None:
        """Call ``callback`` with the value, either immediately or later on the thread that provides it."""
        self._callbacks.append(callback)
        if self._values:
            self._run_callbacks()

    def _run_callbacks(self) -> None:
        while True:
            try:
                callback = self._callbacks.popleft()  # This is atomic, so two threads cannot take the same callback.
            except IndexError:
                return
            callback(self._values[0])

    def wait(self, context: AttemptState) -> T:
        """Block until the value arrives, while still letting the worker stop the attempt ``context``."""
        if not self._values:
            side_state, wait = context.side_state, InterruptibleWait()
            side_state.blocked_waits.append(wait)
            try:
                self.when_set(lambda _value: wait.resolve(None))
                wait.wait(lambda: side_state.is_abandoned)
            finally:
                side_state.blocked_waits.remove(wait)
        return self._values[0]

    async def await_value(self) -> T:
        """Wait on trio or asyncio until the value arrives."""
        if not self._values:
            event, post = create_loop_event()

            def wake(_value: T) -> None:
                with suppress(RuntimeError):  # The event loop has closed, so nothing is waiting.
                    post(event.set)

            self.when_set(wake)
            await event.wait()
        return self._values[0]
