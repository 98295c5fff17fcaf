"""Resources that a worker creates when a task first needs them.

The factory runs in a thread or coroutine of its own. A task's timeout or cancellation therefore ends only that task's
wait, and the factory sees nothing of the task's context. If the factory fails, the waiting tasks fail, and the next
task calls it again.

A child process runs one task at a time and is replaced after an interrupt, so it calls the factory on its main thread.
"""

import contextvars
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from typing import Any, Final
lazy import asyncio

lazy import anyio.to_thread
lazy import trio

from tq.errors import ResourceFailed
from tq.runtime.asyncio_loop import preserve_current_loop
from tq.util import interrupt_safe
from tq.util.event_loop import current_loop_library

POLL_S: Final = 0.05  # A thread notices an interrupt only between waits.


class _Creation:
    """One call of a factory. ``done`` is an event that is set once the call has a value or an error."""

    def __init__(self, done: Any) -> None:
        self.done = done
        self.value: Any = None
        self.error: ResourceFailed | None = ResourceFailed("the factory of a resource was interrupted")

    @property
    def has_failed(self) -> bool:
        return bool(self.done.is_set()) and self.error is not None

    def result(self) -> Any:
        if self.error is not None:  # Each waiting task gets its own exception, and so its own traceback.
            raise ResourceFailed(self.error.message) from self.error.__cause__
        return self.value


class LazyResource:
    """A resource with a ``def`` factory."""

    def __init__(self, create: Callable[[ExitStack], Any], stack: ExitStack) -> None:
        self._create = partial(create, stack.enter_context(ExitStack()))
        self._lock = interrupt_safe.new_lock()
        self._creation: _Creation | None = None
        self._starts_thread = True

    def create_in_this_thread(self) -> bool:
        """Call the factory unless the resource exists, and return whether that created it. ``get`` raises its error."""
        self._starts_thread = False
        if self._creation is not None and not self._creation.has_failed:
            return False
        self._creation = _Creation(interrupt_safe.Event())
        with preserve_current_loop():
            self._run(self._creation)
        return not self._creation.has_failed

    def get(self) -> Any:
        creation = self._start()
        while not creation.done.wait(POLL_S):
            pass
        return creation.result()

    async def aget(self) -> Any:

        creation = self._start()
        while not creation.done.is_set():
            await anyio.to_thread.run_sync(creation.done.wait, POLL_S)
        return creation.result()

    def _start(self) -> _Creation:
        with self._lock:
            if self._creation is None or (self._creation.has_failed and self._starts_thread):
                creation = _Creation(interrupt_safe.Event())
                run = partial(contextvars.Context().run, self._run, creation)
                threading.Thread(target=run, name="tq-resource", daemon=True).start()
                self._creation = creation
            return self._creation

    def _run(self, creation: _Creation) -> None:
        try:
            creation.value, creation.error = self._create(), None
        except ResourceFailed as error:
            creation.error = error
        finally:
            creation.done.set()


class AsyncLazyResource:
    """A resource with an ``async def`` factory. One coroutine opens and closes it, as nurseries require."""

    def __init__(self, create: Callable[[AsyncExitStack], Awaitable[Any]], stack: AsyncExitStack) -> None:
        self._create = create
        self._creation: _Creation | None = None
        self._closing = anyio.Event()
        self._holder_lock = anyio.Lock()
        self._holder_scope = anyio.CancelScope()
        self._holder: object = None  # asyncio keeps only weak references to its tasks.
        stack.push_async_callback(self._close)

    async def aget(self) -> Any:
        if self._creation is None or self._creation.has_failed:
            self._creation, self._holder_scope = _Creation(anyio.Event()), anyio.CancelScope()
            self._holder = _spawn(partial(self._hold, self._creation, self._holder_scope))
        creation = self._creation
        if not creation.done.is_set():
            await creation.done.wait()
        return creation.result()

    async def _hold(self, creation: _Creation, scope: Any) -> None:
        try:
            with scope:
                async with self._holder_lock, AsyncExitStack() as stack:
                    creation.value, creation.error = await self._create(stack), None
                    creation.done.set()
                    await self._closing.wait()
        except ResourceFailed as error:
            creation.error = error
        finally:
            self._creation = None
            creation.done.set()

    async def _close(self) -> None:
        self._closing.set()
        if self._creation is not None and not self._creation.done.is_set():
            self._holder_scope.cancel()
        async with self._holder_lock:
            pass


def _spawn(function: Callable[[], Any]) -> object:
    """Start a coroutine on the current event loop, outside the calling task's cancel scopes and context."""
    if current_loop_library() == "trio":
        return trio.lowlevel.spawn_system_task(function)

    return asyncio.create_task(function(), context=contextvars.Context())


def inject(function: Callable[..., Any], arguments: Mapping[str, Any], *, is_async: bool) -> Callable[..., Any]:
    """Return the handler function with these keyword arguments. Each call first waits for the lazy ones."""
    lazy: dict[str, Any] = {
        name: value for name, value in arguments.items() if type(value) in (LazyResource, AsyncLazyResource)
    }
    bound = partial(function, **arguments)

    def call(*args: Any) -> Any:
        return bound(*args, **{name: resource.get() for name, resource in lazy.items()})

    async def acall(*args: Any) -> Any:
        return await bound(*args, **{name: await resource.aget() for name, resource in lazy.items()})

    if not lazy:
        return bound
    return acall if is_async else call
