"""Calling a handler: every result becomes an outcome, and each attempt has its own context variables."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import pytest
import trio

from tests.unit.worker.executors.plain_handlers import plain
from tests.unit.worker.jobs import create_context
from tq.attempt import forks
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.model.enums import COMPLETE, FAIL
from tq.protocol.outcomes import AttemptOutcome
from tq.verdicts import Stopped
from tq.worker.context import Context, current
from tq.worker.executors.invoke import ainvoke, invoke


async def on_trio(
    function: Callable[[bytes, Context], Awaitable[Any]], context: Context | None = None
) -> AttemptOutcome:
    return await ainvoke(plain(function), b"in", context or create_context(), trio.Cancelled)


def test_sync_handler_receives_payload_and_context() -> None:
    context = create_context()
    seen = []

    def handler(payload: bytes, ctx: Context) -> bytes:
        seen.append((payload, ctx))
        return b"out"

    assert invoke(plain(handler), b"in", context) == (COMPLETE, ["text/plain", b"out"])
    assert seen == [(b"in", context)]


@pytest.mark.parametrize("error", [ValueError("x"), SystemExit(3), KeyboardInterrupt(), GeneratorExit(), MemoryError()])
def test_every_exception_becomes_a_failure(error: BaseException) -> None:
    def handler(payload: bytes, ctx: Context) -> bytes:
        raise error

    outcome, (details, _permanent, _after) = invoke(plain(handler), b"", create_context())
    assert outcome == FAIL
    assert "in handler" in details[2]
    assert "/invoke.py" not in details[2], "our own frames are none of the reader's business"


def test_only_a_requested_stop_is_a_stop() -> None:
    def handler(payload: bytes, ctx: Context) -> bytes:
        raise Stopped

    def in_group(payload: bytes, ctx: Context) -> bytes:
        raise BaseExceptionGroup("of a loop that it runs itself", [Stopped()])

    context = create_context()
    assert invoke(plain(handler), b"", context)[0] == FAIL
    context.cancel()
    assert invoke(plain(handler), b"", context) == STOPPED_OUTCOME
    assert invoke(plain(in_group), b"", context) == STOPPED_OUTCOME


async def test_async_handler_results_and_exceptions_become_outcomes() -> None:
    async def good(payload: bytes, ctx: Context) -> bytes:
        await trio.lowlevel.checkpoint()
        return payload

    async def bad(payload: bytes, ctx: Context) -> bytes:
        raise SystemExit

    async def group(payload: bytes, ctx: Context) -> bytes:
        raise ExceptionGroup("several", [ValueError("x"), KeyError("y")])

    assert await on_trio(good) == (COMPLETE, ["text/plain", b"in"])
    outcome, (details, _permanent, _after) = await on_trio(bad)
    assert outcome == FAIL
    assert "in bad" in details[2]
    assert "/invoke.py" not in details[2]
    assert (await on_trio(group))[1][0][0] == "ExceptionGroup"


async def test_cancellation_propagates_alone_or_in_a_group() -> None:
    async def alone(payload: bytes, ctx: Context) -> None:
        await trio.sleep_forever()

    async def in_group(payload: bytes, ctx: Context) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            nursery.start_soon(trio.sleep_forever)

    for handler in (alone, in_group):
        with trio.CancelScope() as scope:
            scope.cancel()
            await on_trio(handler)
        assert scope.cancelled_caught


async def test_error_alongside_cancellation_is_the_outcome() -> None:
    async def fails() -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError("on the way out")

    async def handler(payload: bytes, ctx: Context) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            nursery.start_soon(fails)

    with trio.CancelScope() as scope:
        scope.cancel()
        outcome, (error, _permanent, _after) = await on_trio(handler)
        assert outcome == FAIL
        assert error[0] == "ValueError"
        assert "ValueError: on the way out" in error[2]
    assert not scope.cancelled_caught


@pytest.mark.parametrize(("error", "permanent"), [(ValueError("x"), True), (KeyError("x"), False)])
def test_give_up_on_decides_which_errors_are_permanent(error: Exception, permanent: bool) -> None:
    def handler(payload: bytes, ctx: Context) -> None:
        raise error

    details = invoke(plain(handler, lambda error: isinstance(error, ValueError)), b"", create_context())
    assert details[1][1] is permanent


# ---- current() and other variables ---------------------------------------------------------------------

COLOUR: ContextVar[str] = ContextVar("colour", default="none")


def test_current_is_specific_to_each_handler() -> None:
    context, inner = create_context(1), create_context(2)
    seen = []

    def handler(payload: bytes, ctx: Context) -> None:
        seen.append(current())
        invoke(plain(lambda payload, ctx: seen.append(current())), b"", inner)
        seen.append(current())

    invoke(plain(handler), b"", context)
    assert seen == [context, inner, context]


def test_context_variables_end_with_the_handler() -> None:
    def handler(payload: bytes, ctx: Context) -> bytes:
        before = COLOUR.get()
        COLOUR.set(payload.decode())
        return before.encode()

    for colour in (b"red", b"blue"):
        assert invoke(plain(handler), colour, create_context())[1][1] == b"none"


@pytest.mark.parametrize(
    "error",
    [
        ValueError(),
        ExceptionGroup("errors", [ValueError()]),
        asyncio.CancelledError(),
        BaseExceptionGroup("cancellations", [asyncio.CancelledError()]),
    ],
    ids=["error", "error group", "cancellation", "cancellation group"],
)
def test_forked_async_handler_exits_on_any_exception(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    class ProcessExited(Exception):
        """Replaces the exit, which would end the test process."""

    def exit_process(cause: BaseException | None) -> None:
        raise ProcessExited(cause)

    async def handler(payload: bytes, ctx: Context) -> None:
        raise error

    monkeypatch.setattr(forks, "is_forked", lambda: True)
    monkeypatch.setattr(forks, "exit_process", exit_process)
    with pytest.raises(ProcessExited) as exited:
        asyncio.run(ainvoke(plain(handler), b"", create_context(), asyncio.CancelledError))
    assert exited.value.args == (error,)
