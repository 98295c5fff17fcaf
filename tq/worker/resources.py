"""Dependency injection: resources that a worker creates once and passes to handlers, such as a connection pool.

A parameter requests a resource through its default value (``db: Pool = resource("db")``). Type checkers then know the
parameter's type and let callers omit it. A marker in the annotation would force callers to pass the argument, and a
lookup by name would lose the type.

A factory is a ``def`` or ``async def`` function, optionally decorated with ``contextlib``'s decorators. It returns the
resource, or yields it once and cleans up after the ``yield``. A returned value is never entered as a context manager,
because ``with`` starts a transaction on some objects and closes others.

The handlers that request a resource determine where it is created:

- A ``def`` factory runs on the worker's main thread before the event loop starts, for threads and coroutines alike. It
  also runs in each child process whose handlers request the resource. If only those handlers request it, the main
  process does not create it.
- An ``async def`` factory runs on the event loop of the handlers that request it. They must all use trio, or all use
  asyncio.
- A resource that no handler requests is still created in the worker, for its side effects.

Resources are created in registration order, ``def`` factories before ``async def`` ones, and closed in reverse order.
They exist before the worker opens a session, so a failing factory stops the worker before it claims a task. Those with
``lazy=True`` are the exception (``lazy_resources.py``).
"""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncContextDecorator,
    AsyncExitStack,
    ContextDecorator,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from typing import Any, Final, Literal

import attrs

from tq.attempt.logger import get_log
from tq.calls.resource_marker import LazyFactory
from tq.errors import ConfigError, ResourceFailed
from tq.worker.handlers import Handler, Handlers
from tq.worker.lazy_resources import AsyncLazyResource, LazyResource

Factory = Callable[..., Any]
Location = Literal["process", "child", "trio", "asyncio"]

RUNTIMES: Final[dict[str, Location]] = {"async": "trio", "asyncio": "asyncio"}
"""The event loop of each executor that runs ``async def`` handlers."""


# ---- planning -----------------------------------------------------------------------------------------


@attrs.frozen
class ResourcePlan:
    """The names of the resources to create in each location, in creation order."""

    process: tuple[str, ...] = ()
    child: tuple[str, ...] = ()
    trio: tuple[str, ...] = ()
    asyncio: tuple[str, ...] = ()


def plan_resources(handlers: Handlers, factories: Mapping[str, Factory], app: object = None) -> ResourcePlan:
    """Decide where each resource is created. ``app`` is the owner of the handlers, if they have one.

    Raises:
        ConfigError: A handler requests an unknown resource, or one that cannot be created where the handler runs.
    """
    by_name: dict[str, list[Handler]] = {name: [] for name in factories}
    for handler in handlers:
        for name in handler.resources.values():
            if name not in by_name:
                registered = ", ".join(sorted(by_name)) or "none"
                raise ConfigError(
                    f"task {handler.type!r} requests the unknown resource {name!r}. Registered resources: {registered}."
                    f" Register a factory with `@app.resource({name!r})`. Test brokers and `tq worker` need one even "
                    "if you pass the object to `app.embedded()`."
                )
            by_name[name].append(handler)
    # A resource that no handler requests uses the app's event loop, that of its `async def` handlers, or else trio.
    default_executors: set[str] = {handler.executor for handler in handlers if handler.executor in RUNTIMES} or {
        "async"
    }
    if getattr(app, "_runtime", "trio") != "trio":
        default_executors = {"asyncio"}
    locations: dict[Location, list[str]] = {"process": [], "child": [], "trio": [], "asyncio": []}
    for name, factory in factories.items():
        if not callable(factory):
            raise ConfigError(f"the factory of resource {name!r} must be a function, got {factory!r}")
        for location in _choose_locations(name, factory, by_name[name], default_executors):
            locations[location].append(name)
    return ResourcePlan(**{location: tuple(names) for location, names in locations.items()})


def plan_child_resources(handlers: Handlers, factories: Mapping[str, Factory]) -> tuple[str, ...]:
    """Return the resources of a child process. Other handlers may request objects that only their host provides."""
    own = Handlers()
    for handler in handlers:
        if handler.executor == "process":
            own.add(handler)
    return plan_resources(own, factories).child


def _choose_locations(
    name: str, factory: Factory, requesters: list[Handler], default_executors: set[str]
) -> Iterable[Location]:
    """Yield where one resource is created, given the handlers that request it.

    A ``def`` factory runs in the main process (``"process"``), in child processes (``"child"``), or in both. An ``async
    def`` factory runs on the one event loop that its handlers use. Raises ``ConfigError`` if there is no such loop.
    """
    if not is_async_factory(factory):
        executors = {requester.executor for requester in requesters}
        # The executor named "process" runs handlers in child processes. The location of that name is the main process.
        if "process" in executors:
            yield "child"
        if executors != {"process"}:  # This includes a resource that no handler requests.
            yield "process"
        return
    for requester in requesters:
        if requester.executor not in RUNTIMES:
            raise ConfigError(
                f"the `def` task {requester.type!r} cannot use resource {name!r}, "
                "whose factory is `async def`. Define the task with `async def`, or the factory with `def`."
            )
    runtimes: set[str] = {requester.executor for requester in requesters} or set(default_executors)
    if len(runtimes) > 1:
        raise ConfigError(
            f"resource {name!r} has an `async def` factory, so it cannot serve tasks on both trio and asyncio. Request "
            "it only from tasks of one runtime, and register a separate resource for the other."
        )
    yield RUNTIMES[runtimes.pop()]


def is_async_factory(factory: Factory) -> bool:
    function = inspect.unwrap(factory)
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


# ---- creating and closing -----------------------------------------------------------------------------


def wrap_lazy_factories(
    factories: Mapping[str, Factory], around: Callable[[], AbstractContextManager[None]]
) -> dict[str, Factory]:
    """Return the factories, of which the lazy ones create their resources inside ``with around()``."""
    return {
        name: LazyFactory(factory.__wrapped__, around) if isinstance(factory, LazyFactory) else factory
        for name, factory in factories.items()
    }


def create_resources(names: Iterable[str], factories: Mapping[str, Factory], stack: ExitStack) -> dict[str, Any]:
    """Call the named synchronous factories, and return their resources by name.

    A generator factory yields its resource, and its remaining code is pushed onto ``stack`` as cleanup. Cleanup errors
    are only logged.

    Raises:
        ResourceFailed: A factory raised. The resources created before it are on the stack.
    """
    return {name: _create(name, factories[name], stack) for name in names}


def _create(name: str, factory: Factory, stack: ExitStack) -> Any:
    if isinstance(factory, LazyFactory):
        return LazyResource(partial(_create_lazy, name, factory), stack)
    try:
        created: Any = contextmanager(factory)() if inspect.isgeneratorfunction(factory) else factory()
        # This matches what `contextmanager` creates. Any other context manager is the resource itself.
        if not (isinstance(created, ContextDecorator) and isinstance(created, AbstractContextManager)):
            return created
        resource = created.__enter__()
    except (Exception, SystemExit) as error:
        raise _creation_error(name, error) from error
    stack.callback(_close, name, created.__exit__)
    return resource


def _create_lazy(name: str, factory: LazyFactory, stack: ExitStack) -> Any:
    with factory.around():
        return _create(name, factory.__wrapped__, stack)


async def create_async_resources(
    names: Iterable[str], factories: Mapping[str, Factory], stack: AsyncExitStack
) -> dict[str, Any]:
    """Call the named ``async def`` factories, and return their resources by name.

    A generator factory yields its resource, and its remaining code is pushed onto ``stack`` as cleanup. Close ``stack``
    in the same trio or asyncio task that called this function. Raises ``ResourceFailed`` if a factory raises.
    """
    return {name: await _create_async(name, factories[name], stack) for name in names}


async def _create_async(name: str, factory: Factory, stack: AsyncExitStack) -> Any:
    if isinstance(factory, LazyFactory):
        return AsyncLazyResource(partial(_create_lazy_async, name, factory), stack)
    try:
        created: Any = asynccontextmanager(factory)() if inspect.isasyncgenfunction(factory) else factory()
        # A generator factory has produced an `asynccontextmanager` object, which is an instance of both these classes.
        # Any other factory has returned a coroutine.
        if not (isinstance(created, AsyncContextDecorator) and isinstance(created, AbstractAsyncContextManager)):
            return await created
        resource = await created.__aenter__()
    except (Exception, SystemExit) as error:
        raise _creation_error(name, error) from error
    stack.push_async_callback(_close_async, name, created.__aexit__)
    return resource


async def _create_lazy_async(name: str, factory: LazyFactory, stack: AsyncExitStack) -> Any:
    with factory.around():
        return await _create_async(name, factory.__wrapped__, stack)


def _close(name: str, close: Callable[[None, None, None], object]) -> None:
    try:
        close(None, None, None)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - the other resources must still be closed
        _log_close_error(name, error)


async def _close_async(name: str, close: Callable[[None, None, None], Awaitable[object]]) -> None:
    try:
        await close(None, None, None)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - the other resources must still be closed
        _log_close_error(name, error)


def _creation_error(name: str, error: BaseException) -> ResourceFailed:
    return ResourceFailed(f"cannot create resource {name!r}: {type(error).__name__}: {error}")


def _log_close_error(name: str, error: BaseException) -> None:
    get_log().error("could not close a resource", resource=name, exc_info=error)
