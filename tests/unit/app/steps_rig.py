"""Test support: runs a durable task repeatedly, with its step log kept in a list instead of a broker."""

import asyncio
from collections.abc import Callable
from typing import Any, Literal

import trio

from tests.support.unchecked_histories import beginning_unchecked_histories
from tq.app.invoke import make_handler
from tq.attempt.requests import AppendSteps, Request, Row, WriteCallback
from tq.calls.definition import Definition
from tq.errors import StaleFence
from tq.model.enums import COMPLETE, WAIT
from tq.model.step_record import Kind, StepRecord, decode, is_start_record
from tq.protocol.outcomes import AttemptOutcome
from tq.serialization.codecs import JsonCodec
from tq.worker.context import Context
from tq.worker.executors.invoke import ainvoke, invoke
from tq.worker.handlers import Handler

Loop = Literal["trio", "asyncio", "thread"]


TASK_ID = bytes(15) + b"t"


class DurableTaskRig:
    """Plays the worker and the broker for one durable task.

    Attributes:
        crash_point: Called at each write. It returns "before" or "after" to crash the worker before or after the write
            is stored, or "" to continue.
        is_dead: Whether the worker of the current run has crashed.
    """

    def __init__(self, function: Callable[..., Any], *args: Any, loop: Loop = "trio") -> None:
        self.definition = Definition("t", getattr(function, "function", function), JsonCodec())
        self.definition.is_durable = True
        self.payload = self.definition.encode_call(args, {})[1]
        self.loop = loop
        self.rows: list[list[Any]] = []
        self.progress_flags: list[bool] = []
        self.attempt = 0
        self.now = 0
        self.crash_point: Callable[[], str] = lambda: ""
        self.is_dead = False

    @property
    def steps(self) -> list[StepRecord]:
        """The records, except for the START row and the start records."""
        records = [decode(row) for _, row in self.rows if not is_start_record(row)]
        return [record for record in records if record.kind is not Kind.START]

    suspend_after_ms = 0

    def send(self, context: Context, request: Request, done: Any = None) -> None:
        if isinstance(request, AppendSteps):
            self.append_steps(context, *request, done)

    def suspend(self, context: Context) -> None: ...

    def now_ms(self) -> int:
        return self.now

    def append_steps(self, context: Context, number: int, rows: list[Row], done: WriteCallback) -> None:
        death = "" if self.is_dead else self.crash_point()
        if self.is_dead or death == "before":
            self._crash(context, done)
            return
        assert number == len(self.rows)
        for row, _undo, is_further in rows:
            self.rows.append([self.now, row])
            self.progress_flags.append(is_further)
        if death:
            self._crash(context, done)
        else:
            done((self.now, [0] * len(rows)))

    def _crash(self, context: Context, done: WriteCallback) -> None:
        """Simulate a crash by stopping the function as if its lease were lost."""
        self.is_dead = True
        context.cancel(lost=True)
        done(StaleFence("gone"))

    def run(self) -> AttemptOutcome:
        """Run one attempt, and return its outcome."""
        self.attempt += 1
        self.is_dead = False
        context = self.context = Context(
            TASK_ID,
            "t",
            "q",
            self.attempt,
            0,
            self.attempt,
            None,
            {},
            None,
            self,
            remembered=[self.now, list(self.rows), None] if self.rows else None,
        )
        executor: Any = {"trio": "async", "asyncio": "asyncio", "thread": "thread"}[self.loop]
        handler = Handler("t", make_handler(self.definition), executor, "", reads_pages=True)
        if self.loop == "thread":
            outcome = invoke(handler, self.payload, context)
        elif self.loop == "trio":
            outcome = trio.run(ainvoke, handler, self.payload, context, trio.Cancelled)
        else:
            outcome = asyncio.run(ainvoke(handler, self.payload, context, asyncio.CancelledError))
        if outcome[0] == WAIT:
            self.now = max(self.now, outcome[1][1])
        return outcome

    def result(self) -> Any:
        """Run one attempt that must complete, and return its result."""
        outcome, body = self.run()
        assert outcome == COMPLETE, body
        return self.definition.decode_result(body[1], body[0])


class UncheckedRig(DurableTaskRig):
    """Runs a plain task with an unchecked history."""

    @beginning_unchecked_histories()
    def run(self) -> AttemptOutcome:
        self.definition.is_durable = False
        return super().run()
