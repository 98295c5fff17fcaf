"""The real ``Client``, running against a simulation. Only its I/O driver is replaced."""

from copy import copy
from typing import Any, Self, Unpack

from tq.client.async_client import AsyncClient
from tq.client.blocking_warning import is_in_async_handler
from tq.client.filters import EventFilters
from tq.client.ids import TaskId
from tq.client.middleware import MiddlewareChain
from tq.client.models import TaskInfo
from tq.client.operations.tasks import Operations
from tq.client.operations.values import TaskValues
from tq.client.operations.watches import FinishedTask, Watch
from tq.client.sync_client import Client, Events
from tq.model.streams import Source, StreamEntry
from tq.testing import time_skip
from tq.testing.async_client import SimulatedAsyncClient
from tq.testing.driver import SimulatedDriver
from tq.testing.history import HistoryRecorder
from tq.testing.quiescence import waiting_without_timeout
from tq.testing.runtime import SimRuntime
from tq.testing.streams import StreamWait
from tq.util.units import Seconds


class SimulatedClient(Client):
    """A ``tq.Client`` in a simulation."""

    _is_simulated = True  # An outbox database does not remember this cluster.

    def __init__(self, runtime: SimRuntime, history: HistoryRecorder, **options: Any) -> None:
        self._runtime = runtime
        self._history = history
        self._has_own_key = options.get("api_key") is not None
        self._copies: list[SimulatedClient] = []
        self.clock = runtime.clock
        super().__init__(
            runtime.addresses, clock=runtime.clock, random=runtime.random.fork(), name="tq-testing", **options
        )

    def _with_middleware(self, chain: MiddlewareChain) -> Self:
        """Return a copy with an app's middleware. A test's patches of this client's methods apply to the copy too."""
        client = super()._with_middleware(chain)
        vars(client).update(_copies=[])
        self._copies.append(client)
        return client

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        for client in self._copies if callable(getattr(type(self), name, None)) else ():
            setattr(client, name, value)

    def __delattr__(self, name: str) -> None:
        super().__delattr__(name)
        for client in self._copies:
            vars(client).pop(name, None)

    def _create_driver(self) -> None:
        self.driver = SimulatedDriver(self._core, self._runtime, self._history, self.read_auth)
        self._driver = self.driver  # type: ignore[assignment]  # It has the same interface.
        self._run = self.driver.run
        # The real client objects to a blocking wait on any event loop. Here that applies only inside an async task
        # handler, because a blocking call from the test itself advances the simulation.
        self._operations.would_block_loop = is_in_async_handler
        self._operations.outbox_log = self._runtime.outbox_log

    def read_auth(self) -> list[str] | None:
        """Return the credentials of the ``api_key`` argument. A key in the environment belongs to a real cluster."""
        return self._connection_options.read_auth() if self._has_own_key else None

    def close(self) -> None:
        self.driver.close()

    def wait(self, id: TaskId, timeout: Seconds | None = None, *, min_index: int = 0) -> TaskInfo:
        """Wait for a task like ``tq.Client.wait``, but skip over virtual time in which nothing happens.

        Without a timeout, raise ``WaitTimeout`` once nothing in the simulation can make progress.
        """
        effects = self._operations.wait(id, timeout, min_index=min_index)
        if self._chain is not None:  # Apply the client's middleware.
            effects = self._chain.around("wait", effects)
        return self.driver.run(time_skip.wait_with_skips(self.driver, self._runtime, effects, id, timeout))

    def _wait_any(self, watch: Watch, wait: float | None, timeout: float | None = None) -> list[FinishedTask]:
        effects = self._operations._wait_any(watch, wait, timeout)
        if self._chain is not None:
            effects = self._chain.around("_wait_any", effects)
        return self.driver.run(time_skip.wait_for_any_with_skips(self.driver, self._runtime, effects, watch, wait))

    def task_values(
        self,
        id: TaskId,
        *,
        name: str | None = None,
        after: int = 0,
        wait: Seconds | None = 0,
        timeout: Seconds | None = None,
    ) -> TaskValues:
        """Read a task's values like ``tq.Client.task_values``, skipping virtual time in which nothing happens."""
        effects = self._operations.task_values(id, name=name, after=after, wait=wait, timeout=timeout)
        if self._chain is not None:  # Apply the client's middleware.
            effects = self._chain.around("task_values", effects)
        return self.driver.run(time_skip.wait_with_skips(self.driver, self._runtime, effects, id, wait, after, name))

    def hand_out(self, id: bytes, part: bytes, source: Source | None = None) -> None:
        """Store a partial result that task ``id`` sent with ``current().stream``.

        ``source`` identifies the execution of the step that sent it, so that readers can be told when a step restarts.
        """
        self._runtime.streamed_parts[id].append(part, source)

    def handed_out(self, id: bytes, after: int) -> tuple[list[StreamEntry], bool]:
        """Wait for the partial results that the task ``id`` has streamed after the offset ``after``.

        Return them, and whether the stream has ended. Raises ``WaitTimeout`` if the wait would never end.
        """
        stream = StreamWait(self._runtime, self.driver, id, after)
        with self._runtime.driving(), waiting_without_timeout(self._runtime):
            while not self._runtime.drive_until(stream.is_ready, stream.next_check_ms):
                stream.check_quiescence()
        return stream.take()

    @property
    def async_client(self) -> AsyncClient:
        """An async client that shares this client's connection."""
        operations = copy(self._operations)
        # ``would_block_loop`` is the blocking client's check for waits inside async handlers. An async client never
        # blocks an event loop, so its copy drops that check.
        del operations.would_block_loop
        return SimulatedAsyncClient(self._core, operations, self._chain, self._random, self.driver, self._runtime)

    def events(
        self,
        id: TaskId | None = None,
        *,
        after: tuple[int, int] | None = None,
        timeout: Seconds | None = None,
        **only: Unpack[EventFilters],
    ) -> SimulatedEvents:
        """Subscribe to events like ``tq.Client.events``, in virtual time.

        Without a timeout, the iteration ends once nothing in the simulation can make progress.
        """
        return SimulatedEvents(self.driver, self._operations, id, after, timeout, only)


class SimulatedEvents(Events):
    """An event subscription that advances the simulation while it waits for the next event."""

    def __init__(
        self,
        driver: SimulatedDriver,
        operations: Operations,
        id: TaskId | None,
        after: tuple[int, int] | None,
        timeout: Seconds | None,
        only: EventFilters,
    ) -> None:
        """``after`` is the position of the last received event, and ``timeout`` limits the wait for each event."""
        super().__init__(driver, operations, id, after, timeout, only)  # type: ignore[arg-type]
        # The base class stores the same driver, but with the type of the real one.
        self._simulated_driver = driver

    def _wait_for_row(self) -> Any:
        return self._simulated_driver.next_event(self._rows, self._timeout)
