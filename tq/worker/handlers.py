"""The registry of handlers by task type, and the code that loads it for ``tq worker MODULE``."""

from __future__ import annotations

import importlib
import inspect
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib.machinery import PathFinder
from typing import Any, Literal, TypeVar, get_args

import attrs

from tq import limits
from tq.errors import ConfigError
from tq.protocol.outcomes import CONTENT_TYPE_RULE, is_valid_content_type
from tq.worker.resource_marker import requested_resources

Executor = Literal["thread", "process", "async", "asyncio"]
Function = Callable[..., Any]
F = TypeVar("F", bound=Function)

GivesUp = Callable[[BaseException], bool | str]
"""Whether what a handler raised is permanent: True, or why."""

EXECUTORS: tuple[str, ...] = get_args(Executor)
EXECUTORS_ASYNC = ("async", "asyncio")
DEFAULT_APP_NAMES = ("app", "HANDLERS")


@attrs.frozen
class Handler:
    """function: called with payload, context and, by name, with the resources it asks for.
    content_type: of what it returns. gives_up: whether what it raised is permanent, so that no other attempt is made.
    asks: parameter -> resource. reads_pages: it asks for the results of other tasks
    itself; else it has all when it begins.
    """

    type: str
    function: Function
    executor: Executor
    content_type: str
    gives_up: GivesUp | None = None
    asks: Mapping[str, str] = attrs.field(factory=dict)
    reads_pages: bool = False

    @property
    def is_async(self) -> bool:
        return self.executor in EXECUTORS_ASYNC


class Handlers:
    """A registry of low-level handlers, which work with raw bytes instead of typed arguments.

    Most programs use ``App`` instead. A handler is called with the payload and a ``Context``, and returns bytes or
    None. ``tq worker MODULE`` looks for a registry named ``HANDLERS``, and claims only the task types that are
    registered in it. Tasks of other types stay queued.

    Example:
        ```python
        HANDLERS = Handlers()

        @HANDLERS.handler("shout")
        def shout(payload: bytes, ctx: Context) -> bytes:
            return payload.upper()
        ```
    """

    def __init__(
        self, *, middleware: Sequence[Any] = (), resources: Mapping[str, Callable[..., Any]] | None = None
    ) -> None:
        """Create an empty registry.

        Args:
            middleware: ``Middleware`` instances that wrap each attempt, outermost first.
            resources: Factory functions for dependency injection, by resource name. See ``App.resource``.
        """
        self.worker_middleware = list(middleware)
        self.resources = dict(resources or {})
        self._by_type: dict[str, Handler] = {}

    def register(
        self,
        type: str,
        function: Function,
        *,
        executor: Executor | None = None,
        content_type: str = "application/octet-stream",
        gives_up: GivesUp | None = None,
        asks: Mapping[str, str] | None = None,
        reads_pages: bool = False,
    ) -> None:
        """Register the handler for a task type.

        Args:
            type: The task type, 1 to 128 characters long.
            function: The handler, which is called as ``function(payload, ctx)``.
            executor: Where the handler runs. For a ``def`` function, ``"thread"`` (the default) or ``"process"``. For
                an ``async def`` function, ``"async"`` (the default) or ``"asyncio"``. ``"async"`` uses the worker's own
                trio loop, which the handler must not block. ``"asyncio"`` uses a loop in a separate thread.
            content_type: The content type of the handler's result.
            gives_up: A function that receives the handler's exception. It returns True, or a reason as a string, to
                fail the task permanently instead of retrying it.
            asks: The resources to inject, as a mapping from parameter name to resource name. By default, it is derived
                from the parameters whose default is ``resource(...)``.
            reads_pages: Whether the handler fetches its parent tasks' results itself, page by page. By default, the
                worker fetches all of them before it calls the handler.

        Raises:
            ConfigError: The type is invalid or already registered, the content type is invalid, or the function is not
                callable or does not match the executor.
        """
        if not 0 < len(type) <= limits.NAME_CHARS_MAX:
            raise ConfigError(f"invalid task type {type!r}: it must have 1 to {limits.NAME_CHARS_MAX} characters")
        if not is_valid_content_type(content_type):
            raise ConfigError(f"invalid content_type={content_type!r:.200} for task type {type!r}: {CONTENT_TYPE_RULE}")
        if type in self._by_type:
            raise ConfigError(f"task type {type!r} is already registered. Give each handler its own type.")
        if not callable(function):
            raise ConfigError(f"the handler for task type {type!r} must be callable, got {function!r}")
        is_async = is_async_callable(function)
        if executor is None:
            executor = "async" if is_async else "thread"
        if executor not in EXECUTORS:
            one_of = _format_choices(EXECUTORS)
            raise ConfigError(f"invalid executor={executor!r} for task type {type!r}. Use {one_of}.")
        if is_async != (executor in EXECUTORS_ASYNC):
            fits = _format_choices(name for name in EXECUTORS if (name in EXECUTORS_ASYNC) == is_async)
            kind = "async def" if is_async else "def"
            raise ConfigError(
                f"executor={executor!r} cannot run the `{kind}` handler of task type {type!r}. Use {fits}."
            )
        asks = requested_resources(function) if asks is None else dict(asks)
        self.add(Handler(type, function, executor, content_type, gives_up, asks, reads_pages))

    def add(self, handler: Handler) -> None:
        """Add a handler that has already been validated."""
        self._by_type[handler.type] = handler

    def handler(
        self,
        type: str,
        *,
        executor: Executor | None = None,
        content_type: str = "application/octet-stream",
        gives_up: GivesUp | None = None,
    ) -> Callable[[F], F]:
        """Return a decorator that registers a function as the handler for a task type and leaves it unchanged.

        The arguments and exceptions are those of ``register``.
        """

        def add(function: F) -> F:
            self.register(type, function, executor=executor, content_type=content_type, gives_up=gives_up)
            return function

        return add

    def resource(self, name: str) -> Callable[[F], F]:
        """Return a decorator that registers a factory for a resource. See ``App.resource`` for an example.

        Args:
            name: The name by which handlers request the resource.

        Raises:
            ConfigError: Another resource has this name.
        """
        return resource_decorator(self.resources, name)

    @property
    def types(self) -> list[str]:
        """The registered task types, sorted by name."""
        return sorted(self._by_type)

    def get(self, type: str) -> Handler | None:
        return self._by_type.get(type)

    def __len__(self) -> int:
        return len(self._by_type)

    def __iter__(self) -> Iterator[Handler]:
        return iter(self._by_type.values())


@attrs.frozen
class LoadedApp:
    """What a worker finds in a module. app: an object round the handlers, which is
    told where the worker's brokers are."""

    handlers: Handlers
    middleware: Sequence[Any] = ()
    resources: Mapping[str, Callable[..., Any]] = attrs.field(factory=dict)
    app: Any = None


def load(target: str) -> LoadedApp:
    """Import ``MODULE`` or ``MODULE:NAME`` and take its handlers. The present directory is searched first.

    The name stands for a ``Handlers``, or for an object that has one as ``.handlers`` (an ``App``). Its attributes
    ``worker_middleware`` and ``resources`` are taken along.

    Raises:
        ConfigError: no such module or name, or it holds no handlers. What the module itself raises passes through.
    """
    name, _, attribute = target.partition(":")
    if name.endswith(".py") or "/" in name or name.startswith("."):
        meant = name.removesuffix(".py").strip("./").replace("/", ".")
        raise ConfigError(f"{name!r} is not a module name. Write it as in an import statement: {meant!r}.")
    here = os.getcwd()
    if here not in sys.path:
        if _has_shadowing_modules(here):
            for ours in PRELOADED_MODULES:
                importlib.import_module(ours)
        sys.path.insert(0, here)
    try:
        module = importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name is None or not (name == error.name or name.startswith(error.name + ".")):
            raise  # the module is there; something it imports is not
        raise ConfigError(f"cannot find module {name!r} in {here} or on the Python path") from error
    wanted = (attribute,) if attribute else DEFAULT_APP_NAMES
    for candidate in wanted:
        found = getattr(module, candidate, None)
        handlers = found if isinstance(found, Handlers) else getattr(found, "handlers", None)
        if isinstance(handlers, Handlers):
            if not len(handlers):
                raise ConfigError(
                    f"{name}.{candidate} has no tasks. Specify the module that defines them, or import it in {name}."
                )
            app = found if hasattr(found, "brokers") else None
            return LoadedApp(handlers, getattr(found, "worker_middleware", ()), getattr(found, "resources", {}), app)
    others = [other for other, value in vars(module).items() if _can_have_handlers(value)]
    suggestions = " or ".join(f"`{name}:{other}`" for other in others)
    hint = f"Did you mean {suggestions}?" if others else f"If your app has another name, write `{name}:NAME`."
    mine = os.path.join(here, *name.split(".")) + ".py"
    if os.path.exists(mine) and getattr(module, "__file__", None) != mine:
        hint = f"Your {name}.py was not loaded because another module has the same name. Rename the file."
    raise ConfigError(
        f"module {name!r} has no `tq.App` or `Handlers` object named {' or '.join(map(repr, wanted))}. {hint}"
    )


PRELOADED_MODULES = (
    "anyio", "asyncio", "concurrent.futures.thread", "tq.app.app", "tq.client.async_client", "tq.client.sync_client", "tq.worker.executors.asyncio_loop", "trio",
)  # fmt: skip
"""What a worker or its handlers may import when the user's folder is searched first. A module there that is named like
one of Python's or of a package, such as ``queue.py``, must not be found in its place."""


def _has_shadowing_modules(folder: str) -> bool:
    try:
        names = {name.partition(".")[0] for name in os.listdir(folder)}
    except OSError:
        return False
    return not names.isdisjoint(sys.stdlib_module_names) or any(
        name.isidentifier() and PathFinder.find_spec(name) is not None for name in names
    )


def is_async_callable(function: Callable[..., Any]) -> bool:
    """It is ``async def``, or an object whose class has ``async def __call__``."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(function.__class__.__call__)


def _can_have_handlers(value: object) -> bool:
    """Without asking the value itself: it may be anything."""
    return isinstance(value, Handlers) or isinstance(getattr(type(value), "handlers", None), (Handlers, property))


def resource_decorator(resources: dict[str, Callable[..., Any]], name: str) -> Callable[[F], F]:
    """A decorator that puts a factory there."""
    if name in resources:
        raise ConfigError(f"resource {name!r} is already registered. Give each factory its own name.")

    def add(factory: F) -> F:
        resources[name] = factory
        return factory

    return add


def _format_choices(names: Iterable[str]) -> str:
    """'"a", "b" or "c"'"""
    *first, last = (f'"{name}"' for name in names)
    return f"{', '.join(first)} or {last}" if first else last
