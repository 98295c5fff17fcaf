"""What handlers say while they run, in a simulated world: progress and checkpoints on their way to the worker's core.

A checkpoint is waited for. A plain handler lets the world go on until it is answered; a coroutine is told on its
own loop, which is asleep at that moment.
"""

from __future__ import annotations

from collections.abc import Callable

from tq.errors import StaleFence, TqError
from tq.worker.attempts.inputs import Got, Page
from tq.worker.context import Channel, Context, Saved
from tq.worker.durable.writer import Kept, Row, Stored

Drive = Callable[[float | None, Callable[[], bool]], object]
"""(seconds, until): let the world go on."""
Post = Callable[[Callable[[], None]], None]


class DrivingChannel:
    """For a plain handler."""

    def __init__(self, channel: Channel, drive: Drive) -> None:
        self.tell, self.now_ms, self.put_aside = channel.tell, channel.now_ms, channel.put_aside
        self._channel = channel
        self._drive = drive

    @property
    def patience_ms(self) -> int:
        return self._channel.patience_ms

    @property
    def remembers(self) -> bool:
        return self._channel.remembers

    def save(self, context: Context, number: int, data: bytes | None, done: Saved) -> None:
        answers: list[TqError | None] = []
        self._channel.save(context, number, data, answers.append)
        self._drive(None, lambda: bool(answers))
        done(answers[0])

    def more(self, context: Context, number: int, cursor: bytes, got: Got, is_memory: bool = False) -> None:
        answers: list[Page | TqError] = []
        self._channel.more(context, number, cursor, answers.append, is_memory)
        self._drive(None, lambda: bool(answers))
        got(answers[0])

    def remember(self, context: Context, number: int, rows: list[Row], done: Kept) -> None:
        answers: list[Stored] = []
        self._channel.remember(context, number, rows, answers.append)
        try:
            self._drive(None, lambda: bool(answers))
        finally:
            done(answers[0] if answers else StaleFence("the step was not stored because the worker has stopped"))


class PostingChannel:
    """For a coroutine. ``post``: have it called on its loop."""

    def __init__(self, channel: Channel, post: Post) -> None:
        self.tell, self.now_ms, self.put_aside = channel.tell, channel.now_ms, channel.put_aside
        self._channel = channel
        self._post = post

    @property
    def patience_ms(self) -> int:
        return self._channel.patience_ms

    @property
    def remembers(self) -> bool:
        return self._channel.remembers

    def save(self, context: Context, number: int, data: bytes | None, done: Saved) -> None:
        self._channel.save(context, number, data, lambda error: self._post(lambda: done(error)))

    def more(self, context: Context, number: int, cursor: bytes, got: Got, is_memory: bool = False) -> None:
        self._channel.more(context, number, cursor, lambda page: self._post(lambda: got(page)), is_memory)

    def remember(self, context: Context, number: int, rows: list[Row], done: Kept) -> None:
        self._channel.remember(context, number, rows, lambda answer: self._post(lambda: done(answer)))
