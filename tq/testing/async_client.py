"""The real ``AsyncClient``, running against a simulation on trio or asyncio.

It shares its core and connection with a blocking client, so each sees the other's writes. While a coroutine of the test
waits, it drives the simulation, and lets the other coroutines of its loop run before time advances. A handler's
coroutine sleeps instead.
"""

from types import TracebackType
from typing import Any, Self, Unpack

import anyio.lowlevel

from tq.client.async_client import AsyncClient, AsyncEvents
from tq.client.core import ClientCore
from tq.client.effects import Effect, Operation
from tq.client.filters import EventFilters
from tq.client.ids import TaskId
from tq.client.io.runner import AsyncRunner
from tq.client.middleware import MiddlewareChain
from tq.client.models import TaskInfo
from tq.client.operations.tasks import Operations
from tq.client.operations.values import TaskValues
from tq.client.operations.watches import FinishedTask, Watch
from tq.client.requests import Call, RequestFactory, Subscription
from tq.model.streams import StreamEntry
from tq.system import Random
from tq.testing import time_skip
from tq.testing.driver import SimulatedDriver, unwrap_reply, virtual_deadline_ms
from tq.testing.quiescence import QUIESCENCE_MS, waiting_without_timeout
from tq.testing.runtime import SimRuntime
from tq.testing.streams import StreamWait
from tq.testing.time_skip import TimeSkip
from tq.util.units import Seconds


class SimulatedAsyncDriver(AsyncRunner):
    """Replaces the async client's I/O driver with calls to the blocking client's ``SimulatedDriver``."""

    def __init__(self, sync_driver: SimulatedDriver) -> None:
        self.sync_driver = sync_driver

    async def run[T](self, operation: Operation[T]) -> T:
        """Run a client operation, and then report any tasks that it submitted or retried to the simulation.

        ``tq.testing.inline`` uses that report to run the tasks before the client's call returns.
        """
        result = await super().run(operation)
        self.sync_driver.run_submitted_work()
        return result

    def subscribe(self, subscription: Subscription, deadline_ms: int) -> Call:
        return self.sync_driver.subscribe(subscription, deadline_ms)

    def unsubscribe(self, subscription: Subscription) -> None:
        self.sync_driver.unsubscribe(subscription)

    def _start_call(self, make: RequestFactory, deadline_ms: int | None) -> Call:
        return self.sync_driver.begin(make, deadline_ms)

    async def _await_reply(self, call: Call) -> Any:
        """Return the reply or raise the error. A cancelled caller abandons the request, which may still take effect."""
        try:
            await self.sync_driver.wait_until(lambda: call.done, virtual_deadline_ms(call))
        except BaseException:
            self.sync_driver.abandon(call)
            raise
        finally:
            self.sync_driver.end_call(call)
        return unwrap_reply(call)

    async def _perform(self, effect: Effect, started_calls: list[Call]) -> Any:
        """Perform one effect of a client operation. A ``TimeSkip``, which only simulations use, advances time."""
        if isinstance(effect, TimeSkip):
            return await self.sync_driver.wait_until(effect.is_done, self.sync_driver.now_ms + effect.wait_ms)
        return await super()._perform(effect, started_calls)

    async def _pause(self, wait_ms: int) -> None:
        await self.sync_driver.wait_until(lambda: False, self.sync_driver.now_ms + wait_ms)

    def _give_up(self, calls: list[Call]) -> None:
        """Fail the requests that have no reply yet, because their operation has stopped waiting."""
        for call in calls:
            self.sync_driver.end_call(call)


class SimulatedAsyncClient(AsyncClient):
    """A ``tq.AsyncClient`` in a simulation. It is already open, and ``async with`` closes it."""

    def __init__(
        self,
        core: ClientCore,
        operations: Operations,
        chain: MiddlewareChain | None,
        random: Random,
        sync_driver: SimulatedDriver,
        runtime: SimRuntime,
    ) -> None:
        """Build the client from the components of a blocking one."""
        self._runtime = runtime
        self.clock = sync_driver.clock
        self._core = core
        self._operations = operations
        self._chain = chain
        self._random = random
        self._sync_driver = sync_driver
        self._driver = SimulatedAsyncDriver(sync_driver)  # type: ignore[assignment]  # It has the same interface.
        self._run = self._driver.run

    def _check_may_run_tasks(self) -> None:
        """A simulated queue never belongs to another user."""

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

    async def wait(self, id: TaskId, timeout: Seconds | None = None, *, min_index: int = 0) -> TaskInfo:
        """Wait for a task to finish, like ``tq.AsyncClient.wait``, skipping virtual time in which nothing happens.

        Without a timeout, raise ``WaitTimeout`` once nothing in the simulation can make progress, instead of waiting
        forever.
        """
        effects = self._operations.wait(id, timeout, min_index=min_index)
        if self._chain is not None:  # Apply the client's middleware.
            effects = self._chain.around("wait", effects)
        info: TaskInfo = await self._run(
            time_skip.wait_with_skips(self._sync_driver, self._runtime, effects, id, timeout)
        )
        return info

    async def _wait_any(self, watch: Watch, wait: float | None, timeout: float | None = None) -> list[FinishedTask]:
        effects = self._operations._wait_any(watch, wait, timeout)
        if self._chain is not None:
            effects = self._chain.around("_wait_any", effects)
        finished: list[FinishedTask] = await self._run(
            time_skip.wait_for_any_with_skips(self._sync_driver, self._runtime, effects, watch, wait)
        )
        return finished

    async def task_values(
        self,
        id: TaskId,
        *,
        name: str | None = None,
        after: int = 0,
        wait: Seconds | None = 0,
        timeout: Seconds | None = None,
    ) -> TaskValues:
        """Read a task's values like ``tq.AsyncClient.task_values``, skipping virtual time in which nothing happens."""
        effects = self._operations.task_values(id, name=name, after=after, wait=wait, timeout=timeout)
        if self._chain is not None:  # Apply the client's middleware.
            effects = self._chain.around("task_values", effects)
        seen: TaskValues = await self._run(
            time_skip.wait_with_skips(self._sync_driver, self._runtime, effects, id, wait, after, name)
        )
        return seen

    async def handed_out(self, id: bytes, after: int) -> tuple[list[StreamEntry], bool]:
        """Wait for the partial results that the task ``id`` has streamed after the offset ``after``.

        Return them, and whether the stream has ended. Raises ``WaitTimeout`` if the wait would never end.
        """
        stream = StreamWait(self._runtime, self._sync_driver, id, after)
        with waiting_without_timeout(self._runtime):
            while not await self._sync_driver.wait_until(stream.is_ready, stream.next_check_ms):
                stream.check_quiescence()
        return stream.take()

    def events(
        self,
        id: TaskId | None = None,
        *,
        after: tuple[int, int] | None = None,
        timeout: Seconds | None = None,
        **only: Unpack[EventFilters],
    ) -> AsyncEvents:
        """Subscribe like ``tq.AsyncClient.events``.

        Without a timeout, iteration ends once the simulation is quiescent.
        """
        return SimulatedAsyncEvents(self._sync_driver, self._driver, self._operations, id, after, timeout, only)


class SimulatedAsyncEvents(AsyncEvents):
    """An event subscription that advances the simulation while it waits for the next event."""

    def __init__(
        self,
        sync_driver: SimulatedDriver,
        driver: Any,
        operations: Operations,
        id: TaskId | None,
        after: tuple[int, int] | None,
        timeout: Seconds | None,
        only: EventFilters,
    ) -> None:
        super().__init__(driver, operations, id, after, timeout, only)
        self._sync_driver = sync_driver

    async def _wait_for_row(self) -> bool:
        """Advance the simulation until an event arrives or the subscription closes, and return True.

        Return False when the timeout has passed. Without a timeout, return False once nothing can happen any more.
        """
        sync_driver, timeout = self._sync_driver, self._timeout
        started_ms = sync_driver.now_ms
        end_ms = None if timeout is None else started_ms + round(timeout * 1000)
        with sync_driver.waiting(timeout):
            while True:
                check_ms = sync_driver.now_ms + QUIESCENCE_MS
                until_ms = check_ms if end_ms is None else min(check_ms, end_ms)
                if await sync_driver.wait_until(lambda: bool(self._rows) or self._is_closed, until_ms):
                    return True
                if sync_driver.is_quiescent(started_ms) if end_ms is None else sync_driver.now_ms >= end_ms:
                    return False
