"""The asynchronous client of a simulated world, on trio and on asyncio: the
product's, with its verbs, sessions and events.

It is another face of a blocking one, with the same core and connection: what one has written the other
one reads. A coroutine of the test that waits drives the world, and lets the others of its loop run
before time passes; one of a handler sleeps.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Self, Unpack

import anyio.lowlevel

from tq.client.async_client import AsyncClient, AsyncEvents
from tq.client.core import Call, ClientCore, RequestFactory, Subscription
from tq.client.effects import Effect, Operation, T
from tq.client.filters import EventFilters
from tq.client.ids import TaskId
from tq.client.io.runner import AsyncRunner
from tq.client.middleware import MiddlewareChain
from tq.client.models import TaskInfo
from tq.client.operations.tasks import Operations
from tq.system import Random
from tq.testing import time_skip
from tq.testing.client import SimulatedDriver, unwrap_reply, virtual_deadline_ms
from tq.testing.quiescence import QUIESCENCE_MS, waiting_without_timeout
from tq.testing.runtime import SimRuntime
from tq.testing.streams import StreamWait
from tq.testing.time_skip import TimeSkip


class SimulatedAsyncDriver(AsyncRunner):
    """As ``tq/client/io/async_driver.py``, on what moves the bytes of a blocking client."""

    def __init__(self, under: SimulatedDriver) -> None:
        self.sync_driver = under

    async def run(self, verb: Operation[T]) -> T:
        result = await super().run(verb)
        self.sync_driver.run_submitted_work()
        return result

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        return self.sync_driver.subscribe(subscription, deadline_ms)

    def unsubscribe(self, subscription: Subscription) -> None:
        self.sync_driver.unsubscribe(subscription)

    def _start_call(self, make: RequestFactory, deadline_ms: int | None) -> Call:
        return self.sync_driver.begin(make, deadline_ms)

    async def _await_reply(self, call: Call) -> Any:
        try:
            await self.sync_driver.wait_until(lambda: call.done, virtual_deadline_ms(call))
        except BaseException:
            self.sync_driver.abandon(call)
            raise
        finally:
            self.sync_driver.end_call(call)
        return unwrap_reply(call)

    async def _perform(self, step: Effect, begun: list[Call]) -> Any:
        if isinstance(step, TimeSkip):
            return await self.sync_driver.wait_until(step.is_done, self.sync_driver.now_ms + step.wait_ms)
        return await super()._perform(step, begun)

    async def _pause(self, wait_ms: int) -> None:
        await self.sync_driver.wait_until(lambda: False, self.sync_driver.now_ms + wait_ms)

    def _give_up(self, calls: list[Call]) -> None:
        for call in calls:
            self.sync_driver.end_call(call)


class SimulatedAsyncClient(AsyncClient):
    """``tq.AsyncClient`` in a simulated world. It is open already; ``async with`` closes it."""

    def __init__(
        self,
        core: ClientCore,
        verbs: Operations,
        chain: MiddlewareChain | None,
        random: Random,
        under: SimulatedDriver,
        world: SimRuntime,
    ) -> None:
        """What the blocking one is made of."""
        self._runtime = world
        self.clock = under.clock
        self._core = core
        self._operations = verbs
        self._chain = chain
        self._random = random
        self._sync_driver = under
        self._driver = SimulatedAsyncDriver(under)  # type: ignore[assignment]  # plays it
        self._run = self._driver.run

    async def close(self) -> None:
        self._sync_driver.close()
        await anyio.lowlevel.checkpoint()

    async def __aenter__(self) -> Self:
        await anyio.lowlevel.checkpoint()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._sync_driver.close()

    async def wait(self, id: TaskId, timeout: float | None = None, *, min_index: int = 0) -> TaskInfo:
        """As ``tq.AsyncClient.wait``. Without a time-out it ends, too, where nothing is
        going to happen any more: WaitTimeout."""
        steps = self._operations.wait(id, timeout, min_index=min_index)
        if self._chain is not None:
            steps = self._chain.around("wait", steps)
        info: TaskInfo = await self._run(
            time_skip.wait_with_skips(self._sync_driver, self._runtime, steps, id, timeout)
        )
        return info

    async def handed_out(self, id: bytes, after: int) -> tuple[list[bytes], bool]:
        """As of the blocking one."""
        parts = StreamWait(self._runtime, self._sync_driver, id, after)
        with waiting_without_timeout(self._runtime):
            while not await self._sync_driver.wait_until(parts.is_ready, parts.next_check_ms):
                parts.check_quiescence()
        return parts.take()

    def events(
        self,
        id: TaskId | None = None,
        *,
        after: tuple[int, int] | None = None,
        timeout: float | None = None,
        **only: Unpack[EventFilters],
    ) -> AsyncEvents:
        """As ``tq.AsyncClient.events``. Without a time-out it ends, too, when nothing is going to happen any more."""
        return SimulatedAsyncEvents(self._sync_driver, self._driver, self._operations, id, after, timeout, only)


class SimulatedAsyncEvents(AsyncEvents):
    """The product's, which waits for the world."""

    def __init__(
        self, under: SimulatedDriver, shell: Any, verbs: Operations, id: TaskId | None, after: tuple[int, int] | None,
        timeout: float | None, only: EventFilters,
    ) -> None:  # fmt: skip
        super().__init__(shell, verbs, id, after, timeout, only)
        self._sync_driver = under

    async def _wait_for_row(self) -> bool:
        under, timeout = self._sync_driver, self._timeout
        end_ms = None if timeout is None else under.now_ms + round(timeout * 1000)
        with under.waiting(timeout):
            while True:
                look_ms = under.now_ms + QUIESCENCE_MS
                until_ms = look_ms if end_ms is None else min(look_ms, end_ms)
                if await under.wait_until(lambda: bool(self._rows) or self._is_closed, until_ms):
                    return True
                if under.is_quiescent if end_ms is None else under.now_ms >= end_ms:
                    return False
