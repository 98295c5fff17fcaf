"""Lets a handler wait for the broker to store a checkpoint, or to send more dependency results or step history.

The context's channel sends the request and later calls back with the result.
"""

import itertools
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final
lazy import asyncio

lazy import trio

from tq.attempt import forks
from tq.attempt.inputs import Page
from tq.attempt.interruptible_wait import InterruptibleWait
from tq.attempt.requests import Checkpoint, FetchPage, Request
from tq.attempt.state import AttemptState
from tq.errors import InvalidRequest, InvalidState, TqError
from tq.protocol.outcomes import check_checkpoint
from tq.util.event_loop import current_loop_library

_checkpoint_numbers: Final = itertools.count(1)
"""These increase over the life of the process, and therefore within each attempt."""


def save_checkpoint(context: AttemptState, data: bytes | None) -> None:
    """Validate a checkpoint, send it to the broker, and block until it is stored.

    The wait is registered with the attempt, so that a cancellation can interrupt it. Outside a worker there is no
    channel to a broker, and the checkpoint is only kept in memory.
    """
    raw = _validate_checkpoint(data)
    if current_loop_library():
        raise InvalidRequest(
            "cannot call `checkpoint()` on an event loop, because it would block every handler on that loop. Use "
            "`await ctx.acheckpoint(data)` instead."
        )
    if context.channel is not None:
        _ask(context, Checkpoint(next(_checkpoint_numbers), raw))
    context.checkpoint_data = raw


async def asave_checkpoint(context: AttemptState, data: bytes | None) -> None:
    """Validate a checkpoint, send it to the broker, and wait on trio or asyncio until it is stored."""
    raw = _validate_checkpoint(data)
    if context.channel is not None:
        await _aask(context, Checkpoint(next(_checkpoint_numbers), raw))
    context.checkpoint_data = raw


def fetch_page(context: AttemptState, cursor: bytes, *, is_step_log: bool = False) -> Page:
    """Fetch the page at ``cursor`` of the task's dependency results or step history, and block until it arrives."""
    if current_loop_library():
        raise InvalidRequest(
            "cannot fetch the next page of dependency results, because that would block the event loop. Declare the "
            "parameter as `AsyncIterable` or `list`."
        )
    page: Page = _ask(context, FetchPage(cursor, is_step_log))
    return page


async def afetch_page(context: AttemptState, cursor: bytes, *, is_step_log: bool = False) -> Page:
    """Do what ``fetch_page`` does, without blocking the event loop."""
    page: Page = await _aask(context, FetchPage(cursor, is_step_log))
    return page


def _ask(context: AttemptState, request: Request) -> Any:
    """Send a request, and return its result or raise its error."""
    assert context.channel is not None, "only the attempts of a worker send requests"
    wait = InterruptibleWait()
    results: list[Any] = []

    def done(result: Any) -> None:
        results.append(result)
        wait.resolve(result if isinstance(result, TqError) else None)

    # Cancelling the attempt wakes every wait in this list, so that the worker can stop the thread.
    waits = context.side_state.blocked_waits
    waits.append(wait)
    try:
        context.channel.send(context, request, done)
        wait.wait()
    finally:
        waits.remove(wait)
    return results[0]


async def _aask(context: AttemptState, request: Request) -> Any:
    assert context.channel is not None, "only the attempts of a worker send requests"
    event, post = create_loop_event()
    results: list[Any] = []

    def done(result: Any) -> None:
        results.append(result)
        with suppress(RuntimeError):  # The event loop has closed, so nothing is waiting.
            post(event.set)

    context.channel.send(context, request, done)
    await event.wait()
    if isinstance(results[0], TqError):
        raise results[0]
    return results[0]


def create_loop_event() -> tuple[Any, Callable[[Callable[[], None]], object]]:
    """Return a new event of the current event loop, and a function that schedules a call on that loop from any thread.

    Each library is imported only when its loop is running.
    """
    if current_loop_library() == "trio":
        thread_id, token = threading.get_ident(), trio.lowlevel.current_trio_token()

        def post(function: Callable[[], object]) -> None:
            if threading.get_ident() == thread_id:
                # Already on the loop. Going through its wakeup pipe would cost as much as all the other work.
                function()
            else:
                token.run_sync_soon(function)

        return trio.Event(), post

    return asyncio.Event(), asyncio.get_running_loop().call_soon_threadsafe


def _validate_checkpoint(data: bytes | None) -> bytes | None:
    """Return the checkpoint as bytes, or raise if it has the wrong type or size, or if this process is a fork."""
    if forks.is_forked():
        raise InvalidState(
            "cannot save a checkpoint from a process that a handler forked. Save it in the handler's own process."
        )
    if data is None:
        return None
    if not isinstance(data, (bytes, bytearray, memoryview)):
        raise InvalidRequest.of("data", data, "must be bytes, or None to delete the checkpoint")
    raw = bytes(data)
    check_checkpoint(raw)
    return raw
