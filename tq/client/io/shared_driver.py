"""Lets coroutines use a blocking client's connection, without a thread for each call.

The operation runs on the coroutine's event loop, and the blocking client's I/O thread sends its requests. That thread
then wakes the coroutine through the loop. Nothing belongs to one loop, so nothing must be opened or closed with it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any

import anyio
import anyio.lowlevel
lazy import trio

from tq.client.core import ClientCore
from tq.client.io.runner import AsyncRunner
from tq.client.io.sync_driver import SyncDriver
from tq.client.requests import Call, RequestFactory, Subscription
from tq.system import Clock
from tq.util.event_loop import current_loop_library


def bind_to_loop[*A](function: Callable[[*A], object]) -> Callable[[*A], None]:
    """Return a function with which any thread can schedule ``function`` on the current event loop."""
    call_soon: Callable[..., object]
    if current_loop_library() == "trio":
        call_soon = trio.lowlevel.current_trio_token().run_sync_soon
    else:
        call_soon = asyncio.get_running_loop().call_soon_threadsafe

    def schedule(*arguments: *A) -> None:
        with suppress(RuntimeError):  # The loop has ended, so no coroutine is waiting.
            call_soon(function, *arguments)

    return schedule


class _Waiter:
    """What a coroutine sleeps on. The I/O thread releases it like the lock of a blocking caller."""

    def __init__(self) -> None:
        self._event = anyio.Event()
        self.release = bind_to_loop(self._wake)

    def _wake(self) -> None:
        self._event.set()

    async def wait(self, wait_ms: int | None) -> None:
        """Sleep until ``release`` is called, or for ``wait_ms`` unless that is None."""
        if wait_ms is None:
            await self._event.wait()
        elif current_loop_library() == "trio":
            with anyio.move_on_after(wait_ms / 1000):
                await self._event.wait()
        else:
            # With the caller's context variables, this timer would count as a timeout of a durable task.
            variables = Context()
            call_later = partial(asyncio.get_running_loop().call_later, context=variables)
            timer = variables.run(call_later, wait_ms / 1000, self._wake)
            try:
                await self._event.wait()
            finally:
                timer.cancel()
        self._event = anyio.Event()


class SharedDriver(AsyncRunner):
    """Runs operations with ``await`` on a ``SyncDriver``. Any number of event loops can use it concurrently."""

    def __init__(self, driver: SyncDriver, core: ClientCore, clock: Clock) -> None:
        self._driver = driver
        self._core = core
        self._clock = clock

    @property
    def address(self) -> str | None:
        return self._core.address

    def _start_call(self, make_request: RequestFactory, deadline_ms: int | None) -> Call:
        return self._driver.post(self._core.prepare(make_request, deadline_ms, _Waiter()))

    def _allow_postponement(self, call: Call, latest_ms: int) -> None:
        self._core.allow_postponement(call, latest_ms)

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        subscription.sink = bind_to_loop(subscription.sink)
        return self._driver.post(self._core.prepare_subscription(subscription, deadline_ms, _Waiter()))

    def unsubscribe(self, subscription: Subscription) -> None:
        self._driver.unsubscribe(subscription)

    async def _await_reply(self, call: Call) -> Any:
        try:
            if call.done:
                await anyio.lowlevel.checkpoint()
            while not call.done:
                self._driver.check_usable(call)  # A closed driver drops the calls that are posted to it.
                deadline_ms = self._core.deadline_ms(call)
                left_ms = None if deadline_ms is None else deadline_ms - self._clock.monotonic_ms()
                if left_ms is not None and left_ms <= 0:
                    raise self._core.timeout_error(call)
                await call.waiter.wait(left_ms)
        except BaseException:
            self._driver.give_up([call])
            raise
        if call.error is not None:
            raise call.error
        return call.reply

    async def _pause(self, wait_ms: int) -> None:
        await _Waiter().wait(wait_ms)
        self._driver.check_usable()

    def _give_up(self, calls: list[Call]) -> None:
        self._driver.give_up([call for call in calls if not call.done])
