"""Adapts the worker's ``Channel`` to a simulation, where a handler cannot simply block until the broker responds.

A ``def`` handler drives the simulation until its response arrives. A coroutine receives the response on its own loop,
which is paused when the response arrives.
"""

from collections.abc import Callable

from tq.attempt.requests import READ_WAIT_MS, Acquire, Callback, ReadLog, Request, RowAdder, Settle
from tq.attempt.state import AttemptState, Channel
from tq.errors import StaleFence
from tq.worker.context import AttemptContext

Drive = Callable[[float | None, Callable[[], bool]], object]
"""Advances the simulation for at most that many seconds, or until the condition holds."""
RemainingTime = Callable[[], int | None]
"""Returns the milliseconds until the test's call of ``advance`` should return, or None outside such a call."""
Post = Callable[[Callable[[], None]], None]


class _WrappedChannel:
    def __init__(self, channel: Channel) -> None:
        self.now_ms, self.wall_ms, self.suspend = channel.now_ms, channel.wall_ms, channel.suspend
        self.has_backlog, self.allow_idle_try = channel.has_backlog, channel.allow_idle_try
        self._channel = channel


class DrivingChannel(_WrappedChannel):
    """A ``def`` handler's channel to the broker. Each request runs the simulation until its response has arrived."""

    def __init__(
        self, context: AttemptContext, channel: Channel, drive: Drive, drive_alone: Drive, remaining_ms: RemainingTime
    ) -> None:
        """``drive_alone`` runs the simulation as ``drive`` does, but starts no other ``def`` handlers."""
        super().__init__(channel)
        self._drive = drive
        self._drive_alone = drive_alone
        self._context = context
        self._remaining_ms = remaining_ms

    @property
    def suspend_after_ms(self) -> int:
        """The worker's setting, shortened so that a waiting task is suspended by the end of ``advance``.

        The handler runs in the test's thread, so ``advance`` cannot return while the handler is waiting.
        """
        remaining_ms, step_log = self._remaining_ms(), self._context.step_log
        if remaining_ms is None or step_log is None:
            return self._channel.suspend_after_ms
        return min(self._channel.suspend_after_ms, step_log.waits.idle_ms + remaining_ms)

    def send(self, context: AttemptState, request: Request, done: Callback | None = None) -> None:
        if done is None:
            self._channel.send(context, request)
        elif isinstance(request, ReadLog):
            self._read_log(context, request, done)
        else:
            # A handler that started meanwhile would run on top of this one. It could delay a step that has been
            # charged, so that the test would see calls closer together than their limit allows.
            drive = self._drive_alone if isinstance(request, Acquire | Settle) else self._drive
            results: list[object] = []
            self._channel.send(context, request, results.append)
            try:
                drive(None, lambda: bool(results))
            finally:
                done(results[0] if results else StaleFence("the request was not answered because the worker stopped"))

    def _read_log(self, context: AttemptState, request: ReadLog, done: Callback) -> None:
        """Run the simulation until the handler may start. No other one overtakes it, and rows may arrive later."""
        answers: list[object] = []

        def on_read(rows: object) -> None:
            answers.append(rows)
            done(rows)

        self._channel.send(context, request, on_read)
        self._drive_alone(READ_WAIT_MS / 1000, lambda: bool(answers))
        done(None)  # A frozen worker does not end the wait.


class PostingChannel(_WrappedChannel):
    """An async handler's channel to the broker. ``post`` delivers each response on the handler's event loop."""

    def __init__(self, channel: Channel, post: Post) -> None:
        super().__init__(channel)
        self._post = post

    @property
    def suspend_after_ms(self) -> int:
        return self._channel.suspend_after_ms

    def send(self, context: AttemptState, request: Request, done: Callback | None = None) -> RowAdder | None:
        if done is None:
            return self._channel.send(context, request)
        return self._channel.send(context, request, lambda result: self._post(lambda: done(result)))
