"""A Celery-compatible API on top of tq, for porting an application one task at a time.

```python
from tq.contrib.celery import Celery

app = Celery("shop", broker="127.0.0.1:7379")

@app.task(bind=True, max_retries=3)
def charge(self, order, amount=1): ...

charge.delay(4711)
charge.apply_async((4711,), {"amount": 2}, countdown=60).get(timeout=10)
```

Celery does not have to be installed. The supported calls behave as they do in Celery. Unsupported features, such as
pickle and per-task rate limits, raise an error that names them instead of being ignored. docs/integrations/celery.md
lists them.

Tasks always run at least once, as with Celery's ``acks_late`` and ``task_reject_on_worker_lost``.
"""

import datetime
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from tq.app.app import App
from tq.app.import_paths import CopiedByReference, find_import_path, qualified_name
from tq.app.task import BoundTask, Task
from tq.calls.arguments import Parameters, check_positional, is_wrapped
from tq.client.ids import TaskId
from tq.contrib.celery.canvas import Signature, build_starmap, chain, chord, chunks, group
from tq.contrib.celery.emulation import CeleryEmulation, NotHere, suggest_alternative
from tq.contrib.celery.options import (
    BACKOFF_MAX_DEFAULT,
    JITTER_FRACTION,
    RETRIES_DEFAULT,
    RETRY_DELAY_DEFAULT,
    build_give_up_check,
    compute_countdown,
    translate_submit_options,
    translate_task_options,
)
from tq.contrib.celery.results import FAILURE, PENDING, RETRY, REVOKED, STARTED, SUCCESS, AsyncResult
from tq.contrib.celery_priorities import PRIORITY_STEP
from tq.errors import ConfigError, NotFound, NotInHandler, Unsupported
from tq.protocol.addresses import mask_brokers
from tq.serialization.annotations import signature_of
from tq.verdicts import RetryAfter
from tq.worker.context import Context, current
from tq.worker.handlers import Handlers

__all__ = [
    "BACKOFF_MAX_DEFAULT",
    "FAILURE",
    "JITTER_FRACTION",
    "PENDING",
    "RETRIES_DEFAULT",
    "RETRY",
    "RETRY_DELAY_DEFAULT",
    "REVOKED",
    "STARTED",
    "SUCCESS",
    "AsyncResult",
    "Celery",
    "CeleryEmulation",
    "CeleryTask",
    "MaxRetriesExceededError",
    "NotHere",
    "Request",
    "Signature",
    "chain",
    "chord",
    "chunks",
    "group",
    "translate_submit_options",
]

_UNSUPPORTED_EXPORTS: Final = frozenset(
    {
        "Task",
        "bugreport",
        "current_app",
        "current_task",
        "maybe_signature",
        "shared_task",
        "signature",
        "subtask",
        "xmap",
        "xstarmap",
    }
)
if not TYPE_CHECKING:  # Type checkers would accept any name if they saw this function.

    def __getattr__(name: str) -> Any:
        if name in _UNSUPPORTED_EXPORTS:
            raise ImportError(f"tq.contrib.celery does not support `celery.{name}`. {suggest_alternative(name)}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


_RETRIES: Final[ContextVar[list[RetryAfter]]] = ContextVar("tq_celery_retries")
"""The retries that the running task has requested."""


class MaxRetriesExceededError(Exception):
    """``self.retry()`` was called without ``exc`` after the task had used all of its retries."""


class _InnerApp(App):
    """The ``App`` inside a ``Celery`` object. It is pickled as a reference to that object's ``tq`` attribute."""

    _plain_tasks_may_wait = True  # Celery's decorator has no durable form.

    def __init__(self, outer: Celery, brokers: str | None) -> None:
        super().__init__(brokers)
        self._celery = outer

    def __reduce__(self) -> Any:
        return getattr, (self._celery, "tq")


class Celery(CeleryEmulation, CopiedByReference):
    """A tq app with the interface of Celery's ``Celery`` class.

    Run it with ``tq worker MODULE``, or pass it to the ``tq.testing`` helpers. Its ``tq`` attribute is the underlying
    ``App``.

    Args:
        main: The app's name, as in Celery. It does not affect task names, which come from their modules.
        broker: The tq broker addresses, as ``"host:port,host:port"``. Defaults to ``TQ_BROKERS``, then
            ``127.0.0.1:7379``.
        backend: Must be omitted, because the brokers store results.
        task_default_queue: The queue for tasks that do not specify one. Defaults to ``"default"``.
        priorities: How to interpret priorities 0 to 9. With ``"rabbitmq"`` (the default), 9 runs first. With
            ``"redis"``, 0 runs first.

    Raises:
        ConfigError: ``broker`` is a URL for another kind of broker, ``backend`` is set, or ``priorities`` is invalid.
    """

    def __init__(
        self,
        main: str | None = None,
        *,
        broker: str | None = None,
        backend: str | None = None,
        task_default_queue: str = "default",
        priorities: Literal["rabbitmq", "redis"] = "rabbitmq",
    ) -> None:
        if priorities not in PRIORITY_STEP:
            raise ConfigError(
                f'invalid priorities={priorities!r}. Use "rabbitmq" (priority 9 runs first) or "redis" (0 runs first)'
            )
        if broker is not None and "://" in broker and not broker.startswith("tqs://"):
            raise ConfigError(
                f"broker={mask_brokers(broker)!r} is not a tq broker address. Pass the addresses of tq's own brokers, "
                'such as "127.0.0.1:7379"'
            )
        if backend is not None:
            raise ConfigError(f"backend={backend!r} is not supported, because tq's brokers store results. Remove it")
        self.main = main  # The app's name, which is kept only for compatibility with Celery.
        # How much tq's priority changes for each step of Celery's. It is negative if Celery's 0 runs first.
        self.priority_step = PRIORITY_STEP[priorities]
        self.import_name = ""  # The name of the module-level variable that holds this app, once pickling has found it.
        self.tq = _InnerApp(self, broker)  # The tq app that does the actual work.
        self.task_default_queue = task_default_queue
        self.tasks: dict[str, CeleryTask] = {}

    def __reduce__(self) -> str:
        """Pickle the app as a reference to the module-level variable that holds it.

        If this method returns a string, pickle stores it as the name of a global in ``self.__module__``. Finding the
        variable searches all modules, so its name is cached in ``import_name``.
        """
        self.__module__, self.import_name = find_import_path(self, (self.__module__, self.import_name))
        return self.import_name

    # ---- the interface of a tq app -------------------------------------------------------------------

    @property
    def handlers(self) -> Handlers:
        """The underlying app's task handlers, which ``tq worker`` runs."""
        return self.tq.handlers

    @property
    def worker_middleware(self) -> list[Any]:
        return self.tq.worker_middleware

    @property
    def resources(self) -> Mapping[str, Any]:
        """The factories of the underlying app's resources (dependency injection), which ``tq worker`` reads."""
        return self.tq.resources

    @property
    def queues(self) -> list[str]:
        """The queues of the underlying app's tasks, which ``tq worker`` reads."""
        return self.tq.queues

    @property
    def brokers(self) -> str | None:
        """See ``App.brokers``."""
        return self.tq.brokers

    @brokers.setter
    def brokers(self, brokers: str | None) -> None:
        self.tq.brokers = brokers

    @property
    def access(self) -> dict[str, Any]:
        """See ``App.access``."""
        return self.tq.access

    def use(self, client: Any) -> Any:
        """See ``App.use``."""
        return self.tq.use(client)

    @property
    def has_client_override(self) -> bool:
        """Whether ``use`` has replaced the app's client with another, such as that of an in-memory broker in a test."""
        return self.tq.has_client_override

    # ---- Celery's interface --------------------------------------------------------------------------

    def task(self, function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
        """Register a function as a task. Use it as ``@app.task`` or ``@app.task(bind=True, max_retries=5)``.

        Args:
            function: The function, when the decorator is used without parentheses.
            **options: Celery's ``name``, ``bind``, ``queue``, ``priority``, ``max_retries``, ``default_retry_delay``,
                ``autoretry_for``, ``dont_autoretry_for``, ``retry_backoff``, ``retry_backoff_max``, ``retry_jitter``,
                ``retry_kwargs``, ``time_limit``, ``soft_time_limit``, ``expires`` and ``ignore_result``. Priorities 0
                to 9 are Celery priorities, and 10 to 255 are tq priorities.

        Raises:
            Unsupported: tq does not support one of the options. The message names it.
        """
        if function is not None:
            return self._register(function, options)
        return lambda function: self._register(function, options)

    def _register(self, function: Callable[..., Any], options: Mapping[str, Any]) -> CeleryTask:
        task = CeleryTask(self, function, {"queue": self.task_default_queue, **options})
        self.tasks[task.name] = task
        return task

    def send_task(
        self, name: str, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult:
        """Submit one of this app's tasks by name, with the same arguments and options as ``apply_async``.

        Raises:
            NotFound: The app has no task with this name.
        """
        if name not in self.tasks:
            raise NotFound(
                f"this app has no task {name!r}. Registered tasks: {', '.join(sorted(self.tasks)) or 'none'}"
            )
        return self.tasks[name].apply_async(args, kwargs, **options)

    def AsyncResult(self, id: TaskId) -> AsyncResult:
        """Return the result object for an existing task ID, without contacting the broker."""
        return AsyncResult(self.tq, self.tq.handle(id))

    def close(self) -> None:
        """Close the underlying app's client."""
        self.tq.close()


class CeleryTask(CeleryEmulation, CopiedByReference):
    """A task with the interface of a Celery task, created by ``Celery.task``.

    Calling it runs the function locally. Its ``tq`` attribute is the underlying ``tq.Task``.
    """

    _celery_name = "Task"
    __qualname__: str
    MaxRetriesExceededError = MaxRetriesExceededError

    def __init__(self, app: Celery, function: Callable[..., Any], options: Mapping[str, Any]) -> None:
        self.app = app
        self._is_bound = bool(options.get("bind"))  # Whether the function takes this task as its first argument.
        self._function = function
        self.max_retries = options.get("max_retries", RETRIES_DEFAULT)
        self._direct_calls = threading.local()  # ``depth`` counts the direct calls in progress in this thread.
        settings = translate_task_options(options, app.priority_step)
        self.default_retry_delay = float(options.get("default_retry_delay", RETRY_DELAY_DEFAULT))
        # Register the function as a tq task, which does the actual work.
        self.tq: Task[..., Any] = app.tq.task(
            name=options.get("name") or qualified_name(function), give_up_on=build_give_up_check(options), **settings
        )(self._keep_retries(self._bind_function()) if self._is_bound else function)
        self.tq.definition.parameters.is_wrapped = is_wrapped(function)  # The wrappers for `bind` do not count.
        update_wrapper(self, function)
        self.tq.import_name = f"{self.__qualname__}.tq"  # The name under which pickle finds the tq task in its module.

    def __reduce__(self) -> str:
        """Pickle the task as a reference to its qualified name, like a function."""
        # ``find_import_path`` returns the module and the name. Pickle needs only the name.
        return find_import_path(self, (self.__module__, self.__qualname__))[1]

    @property
    def name(self) -> str:
        """The task's registered name."""
        return self.tq.name

    def __repr__(self) -> str:
        return f"<CeleryTask {self.name}>"

    def _keep_retries(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Make a retry happen even if the function catches its exception, because Celery sends it before raising."""

        def run(*args: Any, **kwargs: Any) -> Any:
            retries: list[RetryAfter] = []
            token = _RETRIES.set(retries)
            try:
                result = function(*args, **kwargs)
            except Exception:
                if retries:
                    raise retries[-1] from retries[-1].__cause__
                raise
            finally:
                _RETRIES.reset(token)
            if retries:
                raise retries[-1]
            return result

        update_wrapper(run, function)
        del run.__dict__["__wrapped__"]
        return run

    def _bind_function(self) -> Callable[..., Any]:
        """Return the function with ``self`` bound if the task uses ``bind=True``, and with a matching signature."""
        if not self._is_bound:
            return self._function
        signature = signature_of(self._function)
        adapt = Parameters(self._function, "the task").adapt_to_wrapper

        def bound(*args: Any, **kwargs: Any) -> Any:
            positional, keywords = adapt([self, *args], kwargs)
            return self._function(*positional, **keywords)

        update_wrapper(bound, self._function)
        del bound.__dict__["__wrapped__"]  # The wrapped function has an extra ``self`` parameter.
        parameters = list(signature.parameters.values())[1:]
        bound.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        return bound

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Run the task's function in this thread. The nesting depth is tracked so that ``request`` can report a direct
        call.
        """
        depth = getattr(self._direct_calls, "depth", 0)
        self._direct_calls.depth = depth + 1
        try:
            return self._bind_function()(*args, **kwargs)
        finally:
            self._direct_calls.depth = depth

    run = __call__

    # ---- submitting ----------------------------------------------------------------------------------

    def delay(self, /, *args: Any, **kwargs: Any) -> AsyncResult:
        """Submit the task with these arguments and return its ``AsyncResult``."""
        return self.apply_async(args, kwargs)

    def apply_async(
        self, args: Iterable[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult:
        """Submit the task with options and return its ``AsyncResult``.

        Args:
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
            **options: Celery's ``countdown``, ``eta``, ``expires``, ``queue``, ``priority``, ``task_id``, ``headers``,
                ``time_limit``, ``soft_time_limit`` and ``ignore_result``.

        Raises:
            Unsupported: tq does not support one of the options.
            InvalidRequest: The arguments do not match the function's signature.
        """
        task = self.with_options(options)
        return AsyncResult(self.app.tq, task.submit(*check_positional(args), **(kwargs or {})))

    # ---- the canvas ----------------------------------------------------------------------------------

    def s(self, /, *args: Any, **kwargs: Any) -> Signature:
        """Return a signature: a call that is not submitted yet. In a chain, the previous result is prepended."""
        return Signature(self, args, kwargs)

    def si(self, /, *args: Any, **kwargs: Any) -> Signature:
        """Return an immutable signature, which does not receive the previous task's result."""
        return self.s(*args, **kwargs).set(immutable=True)

    def signature(self, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Any) -> Signature:
        """Return a signature with these arguments and ``apply_async`` options."""
        return self.s(*check_positional(args), **(kwargs or {})).set(**options)

    def map(self, items: Iterable[Any]) -> group:
        """Return a group that runs the task once for each item, concurrently."""
        return self.starmap((item,) for item in items)

    def starmap(self, items: Iterable[Any]) -> group:
        """Return a group that runs the task once for each tuple of positional arguments, concurrently."""
        return build_starmap(self, items)

    def chunks(self, items: Iterable[Any], size: int) -> group:
        """Return a group like ``starmap``, whose results are nested in lists of up to ``size`` items."""
        return chunks(self, items, size)

    def with_options(self, options: Mapping[str, Any]) -> BoundTask[..., Any]:
        """Return the underlying tq task, configured with these ``apply_async`` options."""
        return self.tq.options(**translate_submit_options(options, self.app.priority_step)) if options else self.tq

    # ---- in a handler --------------------------------------------------------------------------------

    @property
    def request(self) -> Request:
        """The current attempt's ``Request``. In a direct call, ``called_directly`` is true and ``id`` is None."""
        # ``depth`` is above 0 while this thread is calling the task directly, as in ``add(1, 2)``.
        if not getattr(self._direct_calls, "depth", 0):
            try:
                return Request(current())
            except NotInHandler:
                pass
        return Request(None, self.name)

    def retry(
        self,
        args: Any = None,
        kwargs: Any = None,
        exc: BaseException | None = None,
        throw: bool = True,
        eta: datetime.datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
    ) -> NoReturn:
        """End the current attempt and schedule another one. This method always raises.

        If no retries are left, or the function was called directly, ``exc`` is raised instead. The positional form
        ``retry(exc, countdown)`` is also accepted.

        Args:
            args: Not supported, because a retry always uses the original arguments.
            kwargs: Not supported, for the same reason.
            exc: The exception that caused the retry.
            throw: Must be true.
            eta: When to start the next attempt. It takes precedence over ``countdown``.
            countdown: Seconds until the next attempt. Defaults to the task's ``default_retry_delay``.
            max_retries: A retry limit for this call, which must not exceed the task's ``max_retries``.

        Raises:
            MaxRetriesExceededError: No retries are left, and ``exc`` is None.
            Unsupported: You passed new arguments, ``throw=False`` or a higher ``max_retries``.
        """
        # In the positional form ``retry(exc, countdown)``, the two values arrive as ``args`` and ``kwargs``.
        if isinstance(args, BaseException):
            args, exc = None, args
        if isinstance(kwargs, (int, float)):
            kwargs, countdown = None, kwargs
        if args is not None or kwargs is not None or not throw:
            raise Unsupported(
                "self.retry() does not support args=, kwargs= or throw=False: a retry always reuses the original "
                "arguments and ends the attempt. To change the arguments, submit a new task"
            )
        if max_retries is not None and (self.max_retries is None or max_retries > self.max_retries):
            raise Unsupported(
                f"self.retry(max_retries={max_retries}) exceeds the task's own max_retries={self.max_retries}. "
                "Raise that limit with `@app.task(max_retries=...)`"
            )
        wait_s = self.default_retry_delay if countdown is None else countdown
        if eta is not None:
            wait_s = compute_countdown(eta)
        limit = self.max_retries if max_retries is None else max_retries
        request = self.request
        if not request.called_directly and (limit is None or request.retries < limit):
            retry = RetryAfter(wait_s, f"retry {request.retries + 1} in {wait_s:g} s: {exc!r}")
            _RETRIES.get([]).append(retry)
            raise retry from exc
        if exc is not None:
            raise exc
        if request.called_directly:
            raise sys.exc_info()[1] or RetryAfter(wait_s, "the task was called directly, so it is not retried")
        raise MaxRetriesExceededError(
            f"cannot retry {self.name} again: it has used all of its {request.retries} retries"
        )


class Request(CeleryEmulation):
    """The equivalent of Celery's ``self.request``, which describes the current attempt.

    Attributes:
        called_directly: True if the function was called locally instead of by a worker.
        id: The task ID, or None in a direct call.
        task: The task's name.
        retries: How many attempts preceded this one.
        headers: The task's headers.
        delivery_info: A dictionary with the queue name in ``routing_key``, and ``redelivered``, which is true after a
            worker lost its lease on the task.
    """

    _celery_name = "Task.request"

    def __init__(self, context: Context | None, name: str = "") -> None:
        """Describe the attempt in ``context``. A direct call has no context and passes the task's ``name``."""
        self.called_directly = context is None
        self.id = None if context is None else context.id
        self.task = name if context is None else context.type
        self.retries = 0 if context is None else context.attempt - 1
        self.headers = {} if context is None else dict(context.headers)
        self.delivery_info = {
            "routing_key": None if context is None else context.queue,
            "redelivered": context is not None and context.crashes > 0,
        }
