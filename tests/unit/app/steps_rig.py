"""Functions with steps, run again and again as by a worker whose broker keeps what they remember in a list."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Literal

import trio

from tq.app.definition import Definition
from tq.app.invoke import handler_of
from tq.app.serialization.codecs import JsonCodec
from tq.errors import StaleFence
from tq.model.enums import COMPLETE, WAIT
from tq.model.step_record import Step, read
from tq.protocol.outcomes import Said
from tq.worker.context import Context
from tq.worker.durable.writer import Kept, Row
from tq.worker.executors.invoke import acall, call
from tq.worker.handlers import Handler

Loop = Literal["trio", "asyncio", "thread"]


TASK = bytes(15) + b"t"


class Runs:
    """Of one task.

    Attributes:
        dies: asked at each write: "before" it is stored, or "after" that, the worker dies; "": it does not.
        is_dead: the worker of this run is.
    """

    def __init__(self, function: Callable[..., Any], *args: Any, loop: Loop = "trio") -> None:
        self.definition = Definition("t", getattr(function, "function", function), JsonCodec())
        self.payload = self.definition.encode_call(args, {})[1]
        self.loop = loop
        self.rows: list[list[Any]] = []
        self.further: list[bool] = []
        self.attempt = 0
        self.now = 0
        self.dies: Callable[[], str] = lambda: ""
        self.is_dead = False

    @property
    def steps(self) -> list[Step]:
        return [read(row) for _, row in self.rows]

    remembers = True
    patience_ms = 0

    def tell(self, context: Context) -> None: ...
    def save(self, *args: Any) -> None: ...
    def more(self, *args: Any) -> None: ...
    def put_aside(self, context: Context) -> None: ...

    def now_ms(self) -> int:
        return self.now

    def remember(self, context: Context, number: int, rows: list[Row], done: Kept) -> None:
        death = "" if self.is_dead else self.dies()
        if self.is_dead or death == "before":
            self._die(context, done)
            return
        assert number == len(self.rows)
        for row, _undo, is_further in rows:
            self.rows.append([self.now, row])
            self.further.append(is_further)
        if death:
            self._die(context, done)
        else:
            done((self.now, [0] * len(rows)))

    def _die(self, context: Context, done: Kept) -> None:
        """As a function sees it that the worker could still stop."""
        self.is_dead = True
        context.cancel(lost=True)
        done(StaleFence("gone"))

    def run(self) -> Said:
        """Once."""
        self.attempt += 1
        self.is_dead = False
        context = self.context = Context(
            TASK, "t", "q", self.attempt, 0, self.attempt, None, {}, None, self,
            remembered=[self.now, list(self.rows), None] if self.rows else None,
        )  # fmt: skip
        executor: Any = {"trio": "async", "asyncio": "asyncio", "thread": "thread"}[self.loop]
        handler = Handler("t", handler_of(self.definition), executor, "", reads_pages=True)
        if self.loop == "thread":
            said = call(handler, self.payload, context)
        elif self.loop == "trio":
            said = trio.run(acall, handler, self.payload, context, trio.Cancelled)
        else:
            said = asyncio.run(acall(handler, self.payload, context, asyncio.CancelledError))
        if said[0] == WAIT:
            self.now = max(self.now, said[1][1])
        return said

    def result(self) -> Any:
        """Of a run that must complete."""
        outcome, body = self.run()
        assert outcome == COMPLETE, body
        return self.definition.decode_result(body[1], body[0])
