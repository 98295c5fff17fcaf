"""What handlers say while they run, in a simulated world: progress and checkpoints on their way to the worker's core.

A checkpoint is waited for. A plain handler lets the world go on until it is answered; a coroutine is told on its
own loop, which is asleep at that moment.
"""

from __future__ import annotations

from collections.abc import Callable

from tq.errors import StaleFence, TqError
from tq.worker.attempts.inputs import Page, PageCallback
from tq.worker.context import Channel, CheckpointCallback, Context
from tq.worker.durable.writer import Row, WriteCallback, WriteResult

Drive = Callable[[float | None, Callable[[], bool]], object]
"""(seconds, until): let the world go on."""
Post = Callable[[Callable[[], None]], None]


class DrivingChannel:
    """For a plain handler."""

    def __init__(self, channel: Channel, drive: Drive) -> None:
        self.report_progress, self.now_ms, self.suspend = channel.report_progress, channel.now_ms, channel.suspend
        self._channel = channel
        self._drive = drive

    @property
    def suspend_after_ms(self) -> int:
        return self._channel.suspend_after_ms

    @property
    def supports_steps(self) -> bool:
        return self._channel.supports_steps

    def save_checkpoint(self, context: Context, number: int, data: bytes | None, done: CheckpointCallback) -> None:
        answers: list[TqError | None] = []
        self._channel.save_checkpoint(context, number, data, answers.append)
        self._drive(None, lambda: bool(answers))
        done(answers[0])

    def fetch_page(
        self, context: Context, number: int, cursor: bytes, got: PageCallback, is_memory: bool = False
    ) -> None:
        answers: list[Page | TqError] = []
        self._channel.fetch_page(context, number, cursor, answers.append, is_memory)
        self._drive(None, lambda: bool(answers))
        got(answers[0])

    def append_steps(self, context: Context, number: int, rows: list[Row], done: WriteCallback) -> None:
        answers: list[WriteResult] = []
        self._channel.append_steps(context, number, rows, answers.append)
        try:
            self._drive(None, lambda: bool(answers))
        finally:
            done(answers[0] if answers else StaleFence("the step was not stored because the worker has stopped"))


class PostingChannel:
    """For a coroutine. ``post``: have it called on its loop."""

    def __init__(self, channel: Channel, post: Post) -> None:
        self.report_progress, self.now_ms, self.suspend = channel.report_progress, channel.now_ms, channel.suspend
        self._channel = channel
        self._post = post

    @property
    def suspend_after_ms(self) -> int:
        return self._channel.suspend_after_ms

    @property
    def supports_steps(self) -> bool:
        return self._channel.supports_steps

    def save_checkpoint(self, context: Context, number: int, data: bytes | None, done: CheckpointCallback) -> None:
        self._channel.save_checkpoint(context, number, data, lambda error: self._post(lambda: done(error)))

    def fetch_page(
        self, context: Context, number: int, cursor: bytes, got: PageCallback, is_memory: bool = False
    ) -> None:
        self._channel.fetch_page(context, number, cursor, lambda page: self._post(lambda: got(page)), is_memory)

    def append_steps(self, context: Context, number: int, rows: list[Row], done: WriteCallback) -> None:
        self._channel.append_steps(context, number, rows, lambda answer: self._post(lambda: done(answer)))
