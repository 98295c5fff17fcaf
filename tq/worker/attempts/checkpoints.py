"""How a handler waits until its checkpoint is durable: on a thread by blocking it, on a loop by awaiting.

Theory. The channel of the context takes the checkpoint away and tells later what became of it. A thread that waits for
that does not hear the order to stop (see ``interrupt``: an exception waits until a call of C returns). So a context
that is cancelled wakes those that wait; they wait on in short steps for a while, and between two of them the order
comes. Who was cancelled before, and keeps a last checkpoint on the way out, just waits.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from tq.errors import InvalidRequest, InvalidState, TqError
from tq.protocol.outcomes import check_checkpoint
from tq.util.event_loop import current_loop_library
from tq.worker.process_state import forks

if TYPE_CHECKING:
    from tq.worker.attempts.inputs import Page
    from tq.worker.context import Context

POLL_S: Final = 0.01
POLLS_MAX: Final = 200

_request_numbers: Final = itertools.count(1)
"""Of checkpoints, rising over the life of this process; so within an attempt, too."""


class InterruptibleWait:
    """A thread that waits, until it ``is_answered``. ``wake`` it when its context is cancelled."""

    def __init__(self) -> None:
        self._event = threading.Event()
        self.is_resolved = False
        self._error: TqError | None = None

    def resolve(self, error: TqError | None) -> None:
        self._error = error
        self.is_resolved = True
        self._event.set()

    def wake(self) -> None:
        self._event.set()

    def wait(self) -> None:
        """Raises what it was answered with."""
        self._event.wait()
        if not self.is_resolved:
            self._event.clear()
            for _ in range(POLLS_MAX):
                if self.is_resolved or self._event.wait(POLL_S):
                    break
            while not self.is_resolved:
                self._event.wait()
                self._event.clear()
        if self._error is not None:
            raise self._error


def save_checkpoint(context: Context, data: bytes | None) -> None:
    """``Context.checkpoint``."""
    raw = _validate_checkpoint(data)
    if current_loop_library():
        raise InvalidRequest(
            "cannot call `checkpoint()` on an event loop, because it would block every handler on that loop. Use "
            "`await ctx.acheckpoint(data)` instead."
        )
    channel = context.channel
    if channel is not None:
        wait = InterruptibleWait()
        waits = context.aside.blocked_waits
        waits.append(wait)
        try:
            channel.save_checkpoint(context, next(_request_numbers), raw, wait.resolve)
            wait.wait()
        finally:
            waits.remove(wait)
    context.checkpoint_data = raw


def fetch_page(context: Context, cursor: bytes, *, is_step_log: bool = False) -> Page:
    """More of the results that the task takes, or of what it remembers.
    Blocks, and hears the order to stop as ``save`` does."""
    if current_loop_library():
        raise InvalidRequest(
            "cannot fetch the next page of dependency results, because that would block the event loop. Declare the "
            "parameter as `AsyncIterable` or `list`."
        )
    assert context.channel is not None, "fetching another page requires a channel to the broker"
    wait = InterruptibleWait()
    found: list[Page] = []

    def got(page: Page | TqError) -> None:
        if not isinstance(page, TqError):
            found.append(page)
        wait.resolve(page if isinstance(page, TqError) else None)

    waits = context.aside.blocked_waits
    waits.append(wait)
    try:
        context.channel.fetch_page(context, next(_request_numbers), cursor, got, is_step_log)
        wait.wait()
    finally:
        waits.remove(wait)
    return found[0]


async def afetch_page(context: Context, cursor: bytes, *, is_step_log: bool = False) -> Page:
    """``get`` in a coroutine."""
    assert context.channel is not None, "fetching another page requires a channel to the broker"
    event, post = create_loop_event()
    found: list[Page | TqError] = []

    def got(page: Page | TqError) -> None:
        found.append(page)
        try:
            post(event.set)
        except RuntimeError:  # the loop is over, and nobody waits any more
            return

    context.channel.fetch_page(context, next(_request_numbers), cursor, got, is_step_log)
    await event.wait()
    page = found[0]
    if isinstance(page, TqError):
        raise page
    return page


async def asave_checkpoint(context: Context, data: bytes | None) -> None:
    """``Context.acheckpoint``, on trio or asyncio."""
    raw = _validate_checkpoint(data)
    channel = context.channel
    if channel is not None:
        event, post = create_loop_event()
        errors: list[TqError | None] = []

        def done(error: TqError | None) -> None:
            errors.append(error)
            try:
                post(event.set)
            except RuntimeError:  # the loop is over, and nobody waits any more
                return

        channel.save_checkpoint(context, next(_request_numbers), raw, done)
        await event.wait()
        if errors[0] is not None:
            raise errors[0]
    context.checkpoint_data = raw


def create_loop_event() -> tuple[Any, Callable[[Callable[[], None]], object]]:
    """An event of the loop that runs here, and how to have it set from any thread. Each is imported by who uses it."""
    if current_loop_library() == "trio":
        import trio

        thread, token = threading.get_ident(), trio.lowlevel.current_trio_token()

        def post(call: Callable[[], object]) -> None:
            if threading.get_ident() == thread:
                call()  # the worker's own loop: to wake it takes a turn, and as long as the rest
            else:
                token.run_sync_soon(call)

        return trio.Event(), post
    import asyncio

    return asyncio.Event(), asyncio.get_running_loop().call_soon_threadsafe


def _validate_checkpoint(data: bytes | None) -> bytes | None:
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
