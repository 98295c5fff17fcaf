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
pickle and per-task rate limits, raise an error that names them instead of being ignored. docs/reference/celery.md
lists them.

Tasks always run at least once, as with Celery's ``acks_late`` and ``task_reject_on_worker_lost``.
"""

from __future__ import annotations

import datetime
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from tq._compat import renamed_attribute
from tq.app.app import App
from tq.app.handle import TaskHandle
from tq.app.import_paths import CopiedByReference, find_import_path, qualified_name
from tq.app.serialization.annotations import signature_of
from tq.app.task import BoundTask, Task
from tq.client.ids import TaskId
from tq.client.models import TaskInfo
from tq.client.specs import Retry
from tq.contrib.celery_errors import convert_error
from tq.contrib.celery_priorities import PRIORITY_BASE, PRIORITY_STEP
from tq.errors import (
    ConfigError,
    NotFound,
    NotInHandler,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskSkipped,
    Unsupported,
    WaitTimeout,
)
from tq.model.enums import FINAL_STATE_NAMES, STATE_NAMES
from tq.model.views import AttemptError
from tq.verdicts import RetryAfter
from tq.worker.context import Context, current
from tq.worker.handlers import Handlers

RETRIES_DEFAULT: Final = 3
RETRY_DELAY_DEFAULT: Final = 180.0
BACKOFF_MAX_DEFAULT: Final = 600.0
JITTER_FRACTION: Final = 0.5

PENDING, STARTED, RETRY, SUCCESS, FAILURE, REVOKED = "PENDING", "STARTED", "RETRY", "SUCCESS", "FAILURE", "REVOKED"
_STATES: Final = {
    **dict.fromkeys(STATE_NAMES, PENDING), **dict.fromkeys(FINAL_STATE_NAMES, REVOKED),
    "running": STARTED, "completed": SUCCESS, "dead": FAILURE,
}  # fmt: skip

_FIXED_OPTIONS: Final = {
    "acks_late": True, "acks_on_failure_or_timeout": True, "reject_on_worker_lost": True, "track_started": True,
    "serializer": "json", "store_errors_even_if_ignored": True,
}  # fmt: skip
"""Celery options whose value is fixed in tq. The same value is accepted, and any other is rejected."""
_UNSUPPORTED_EXPORTS: Final = frozenset({
    "Task", "bugreport", "current_app", "current_task", "maybe_signature", "shared_task", "signature", "subtask", "xmap", "xstarmap",
})  # fmt: skip
_CANVAS_EXPORTS: Final = frozenset({"Signature", "chain", "chord", "chunks", "group"})


_ALTERNATIVES: Final = {
    "link": "Use a chain instead: `task.s(...) | next.s()`",
    "shared_task": "Use `@app.task` instead",
    "rate_limit": "Set a rate limit on the queue with `tq queues set QUEUE --rate RATE`",
    "base": "Use worker middleware instead",
    "control": "Use `tq workers` and `tq list` instead",
    "link_error": "Call `.on_error(handler.si(...))` on the signature, chain, group or chord",
    "conf": "Pass settings as arguments to `Celery(...)`. Instead of task_always_eager, use `tq.testing.inline(app)`",
    "apply": "Call the task as a function, or use `tq.testing.inline(app)`",
    "autodiscover_tasks": "Import your task modules in the module that you pass to `tq worker`",
}


def _suggest_alternative(name: str) -> str:
    return _ALTERNATIVES.get(name, "Remove it, or port this code to `tq.App`")


class NotHere(Unsupported, AttributeError):
    """The attribute exists in Celery, but tq's compatibility API does not provide it."""


class CeleryEmulation:
    """A base class for partial equivalents of Celery's classes. A missing attribute raises ``NotHere`` with a hint."""

    _celery_name = "Celery"

    def __getattr__(self, name: str) -> NoReturn:
        """Explain that this part of Celery's API is unsupported, and suggest an alternative.

        Private names get a plain ``AttributeError``, because libraries test for them.
        """
        if name.startswith("_"):
            raise AttributeError(name)
        raise NotHere(f"tq.contrib.celery does not support `{self._celery_name}.{name}`. {_suggest_alternative(name)}")


if TYPE_CHECKING:
    from tq.contrib.celery_canvas import Signature, chain, chord, chunks, group

    __all__ = ["AsyncResult", "Celery", "MaxRetriesExceededError", "Signature", "chain", "chord", "chunks", "group"]


if not TYPE_CHECKING:  # Type checkers use the imports above instead.

    def __getattr__(name: str) -> Any:
        if name in _CANVAS_EXPORTS:
            from tq.contrib import celery_canvas

            return getattr(celery_canvas, name)
        if name in _UNSUPPORTED_EXPORTS:
            raise ImportError(f"tq.contrib.celery does not support `celery.{name}`. {_suggest_alternative(name)}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


class MaxRetriesExceededError(Exception):
    """``self.retry()`` was called without ``exc`` after the task had used all of its retries."""


class _InnerApp(App):
    """The ``App`` inside a ``Celery`` object. It is pickled as a reference to that object's ``tq`` attribute."""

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
                f"broker={broker!r} is not a tq broker address. Pass the addresses of tq's own brokers, such as "
                '"127.0.0.1:7379"'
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

    has_stand_in = renamed_attribute("has_stand_in", "has_client_override")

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
        settings = _translate_task_options(options, app.priority_step)
        self.default_retry_delay = float(options.get("default_retry_delay", RETRY_DELAY_DEFAULT))
        # Register the function as a tq task, which does the actual work.
        self.tq: Task[..., Any] = app.tq.task(
            name=options.get("name") or qualified_name(function), give_up_on=_build_give_up_check(options), **settings
        )(self._bind_function())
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

    def _bind_function(self) -> Callable[..., Any]:
        """Return the function with ``self`` bound if the task uses ``bind=True``, and with a matching signature."""
        if not self._is_bound:
            return self._function
        signature = signature_of(self._function)

        def bound(*args: Any, **kwargs: Any) -> Any:
            return self._function(self, *args, **kwargs)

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
        return AsyncResult(self.app.tq, task.submit(*(args or ()), **(kwargs or {})))

    # ---- the canvas ----------------------------------------------------------------------------------

    def s(self, /, *args: Any, **kwargs: Any) -> Signature:
        """Return a signature: a call that is not submitted yet. In a chain, the previous result is prepended."""
        from tq.contrib.celery_canvas import Signature

        return Signature(self, args, kwargs)

    def si(self, /, *args: Any, **kwargs: Any) -> Signature:
        """Return an immutable signature, which does not receive the previous task's result."""
        return self.s(*args, **kwargs).set(immutable=True)

    def signature(self, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Any) -> Signature:
        """Return a signature with these arguments and ``apply_async`` options."""
        return self.s(*args, **(kwargs or {})).set(**options)

    def map(self, items: Iterable[Any]) -> group:
        """Return a group that runs the task once for each item, concurrently."""
        return self.starmap([(item,) for item in items])

    def starmap(self, items: Iterable[Any]) -> group:
        """Return a group that runs the task once for each tuple of positional arguments, concurrently."""
        from tq.contrib.celery_canvas import build_starmap

        return build_starmap(self, items)

    def chunks(self, items: Iterable[Any], size: int) -> group:
        """Return a group like ``starmap``, whose results are nested in lists of up to ``size`` items."""
        from tq.contrib.celery_canvas import chunks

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
            wait_s = _compute_countdown(eta)
        limit = self.max_retries if max_retries is None else max_retries
        request = self.request
        if not request.called_directly and (limit is None or request.retries < limit):
            raise RetryAfter(wait_s, f"retry {request.retries + 1} in {wait_s:g} s: {exc!r}") from exc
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


class AsyncResult(CeleryEmulation):
    """A task handle with the interface of Celery's ``AsyncResult``. Its ``tq`` attribute is the ``TaskHandle``."""

    _celery_name = "AsyncResult"

    def __init__(self, app: App, handle: TaskHandle[Any], before: Sequence[TaskHandle[Any]] | None = None) -> None:
        """Wrap ``handle``. ``before`` lists the earlier tasks of its chain, and defaults to those of the handle."""
        self.tq = handle
        self._app = app
        self._predecessors = getattr(handle, "steps", [])[:-1] if before is None else before

    @property
    def id(self) -> str:
        """The task ID. ``task_id`` is an alias."""
        return self.tq.id

    task_id = id

    def __repr__(self) -> str:
        return f"<AsyncResult: {self.id}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AsyncResult) and self.id == other.id

    def __hash__(self) -> int:
        return hash(self.id)

    def get(self, timeout: float | None = None, propagate: bool = True) -> Any:
        """Wait for the task to finish and return its result.

        If the task failed, this raises the tq error that ``TaskHandle.result`` would raise. That error is also an
        instance of the task's own exception class, provided that the class's module is already imported.

        Args:
            timeout: The maximum number of seconds to wait. By default, there is no limit.
            propagate: If false, return the task's error instead of raising it.

        Raises:
            TimeoutError: The task did not finish in time. The error is also a ``WaitTimeout``.
        """
        try:
            return self.tq.result(timeout)
        except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
            raised = convert_error(error)
            if propagate:
                raise raised from error.remote
            return raised
        except WaitTimeout as error:
            raise convert_error(error) from None

    @property
    def parent(self) -> AsyncResult | None:
        """The result of the previous task in the chain, or None."""
        if not self._predecessors:
            return None
        from tq.contrib.celery_canvas import wrap_handle

        return wrap_handle(self._app, self._predecessors[-1], self._predecessors[:-1])

    def _fetch_info(self) -> TaskInfo | None:
        try:
            return self.tq.status()
        except NotFound:
            return None

    @property
    def state(self) -> str:
        """The Celery state: PENDING, STARTED, RETRY, SUCCESS, FAILURE or REVOKED. An unknown task is PENDING."""
        info = self._fetch_info()
        if info is None:
            return PENDING
        # A scheduled task that has already had an attempt is waiting for its retry.
        if info.state == "scheduled" and info.attempt:
            return RETRY
        return _STATES[info.state]

    status = state

    def ready(self) -> bool:
        """Return whether the task has finished, successfully or not."""
        return self.state in (SUCCESS, FAILURE, REVOKED)

    def successful(self) -> bool:
        """Return whether the state is SUCCESS."""
        return self.state == SUCCESS

    def failed(self) -> bool:
        """Return whether the state is FAILURE."""
        return self.state == FAILURE

    @property
    def result(self) -> Any:
        """The task's return value or error, or None if it has not finished."""
        return self.get(timeout=0, propagate=False) if self.ready() else None

    @property
    def traceback(self) -> str | None:
        """The traceback of the last failed attempt, or None."""
        info = self._fetch_info()
        return None if info is None or not info.error else AttemptError.decode(info.error).traceback

    def revoke(self, terminate: bool = False, wait: bool = False, timeout: float | None = None) -> None:
        """Cancel the task.

        Args:
            terminate: Also stop tasks that are running. By default, they continue.
            wait: Wait for the cancellation to finish. This has no effect if a task is left running.
            timeout: The maximum number of seconds to wait. Defaults to 30.
        """
        running_to_spare, queued = ([], []) if terminate else self._list_unfinished()
        if not running_to_spare:  # Everything can be cancelled at once.
            self.tq.cancel(wait=(timeout or 30.0) if wait else None)
        elif queued:  # Let the running tasks continue, and cancel only those that have not started.
            self._app.client.cancel_many(queued)

    def _list_unfinished(self) -> tuple[list[str], list[str]]:
        """Return two lists of IDs: the running tasks, and the tasks that have not started yet.

        Both lists cover this result's own task and, if the result belongs to a chain, the chain's other steps.
        """
        steps = [step.id for step in reversed(getattr(self.tq, "steps", [])) if step.id != self.id]
        ids = [self.id, *steps]  # Later tasks come first, so that none starts because another was cancelled.
        states = self._app.client.states(ids)
        return (
            [id for id, state in zip(ids, states, strict=True) if state == "running"],
            [id for id, state in zip(ids, states, strict=True) if state in ("waiting", "scheduled", "pending")],
        )

    def forget(self) -> None:
        """Permanently delete a finished task and its result. Raises ``InvalidState`` if it has not finished."""
        self._app.client.purge(self.id)


# ---- options -----------------------------------------------------------------------------------------------


def _translate_task_options(options: Mapping[str, Any], priority_step: int) -> dict[str, Any]:
    """Translate Celery's task decorator options to tq's. Raises ``Unsupported`` for an option that tq lacks."""
    remaining = dict(options)
    # The caller handles these options, except ``retry_kwargs``, which is read from ``options`` below.
    for handled in ("name", "bind", "autoretry_for", "dont_autoretry_for", "retry_kwargs"):
        remaining.pop(handled, None)
    settings = _pop_shared_options(remaining, priority_step)
    settings["retry"] = _pop_retry_policy(remaining, options.get("retry_kwargs") or {})
    settings["queue"] = remaining.pop("queue")
    expires = remaining.pop("expires", None)
    if expires is not None:
        settings["expires_in"] = _validate_expires(expires)
    _reject_unsupported(remaining)
    return settings


def translate_submit_options(options: Mapping[str, Any], priority_step: int) -> dict[str, Any]:
    """Translate options of ``apply_async`` to those of tq. Raises Unsupported for an option that tq lacks.

    ``priority_step`` is the difference in tq's priority between two consecutive Celery priorities.
    """
    remaining = {name: value for name, value in options.items() if value is not None}
    settings = _pop_shared_options(remaining, priority_step)
    for celery_name, tq_name in (
        ("countdown", "delay"),
        ("eta", "not_before"),
        ("task_id", "id"),
        ("queue", "queue"),
        ("headers", "headers"),
    ):
        if celery_name in remaining:
            settings[tq_name] = remaining.pop(celery_name)
    if "expires" in remaining:
        settings["expires_in"] = _validate_expires(remaining.pop("expires"))
    _reject_unsupported(remaining)
    return settings


def _pop_shared_options(remaining: dict[str, Any], priority_step: int) -> dict[str, Any]:
    """Remove the options that both task definitions and submissions accept from ``remaining``, and translate them."""
    settings: dict[str, Any] = {}
    limits_s = [remaining.pop(name) for name in ("time_limit", "soft_time_limit") if remaining.get(name) is not None]
    if limits_s:
        settings["timeout"] = float(min(limits_s))
    if "priority" in remaining:
        settings["priority"] = _translate_priority(remaining.pop("priority"), priority_step)
    if remaining.pop("ignore_result", False):
        settings["result_ttl"] = 0
    # tq always behaves as if these options had one value. Any other value is left in ``remaining`` and rejected later.
    for name, value in _FIXED_OPTIONS.items():
        if name in remaining and remaining[name] == value:
            del remaining[name]
    return settings


def _translate_priority(priority: Any, step: int) -> Any:
    """Translate a Celery priority (0 to 9) to tq's scale. Any other value is taken to be a tq priority already.

    ``step`` is the difference on tq's scale between two consecutive Celery priorities. It is negative if 0 runs first.
    """
    return PRIORITY_BASE + step * priority if isinstance(priority, int) and 0 <= priority <= 9 else priority


def _pop_retry_policy(remaining: dict[str, Any], retry_kwargs: Mapping[str, Any]) -> Retry:
    """Remove Celery's retry options from ``remaining``, and return the equivalent tq policy.

    Values in ``retry_kwargs`` take precedence. With ``retry_backoff`` the delay doubles after each attempt, and without
    it the delay is constant. Celery counts retries and tq counts attempts, so the limit is one higher in tq.
    """
    retries = retry_kwargs.get("max_retries", remaining.pop("max_retries", RETRIES_DEFAULT))
    # Any option that stayed in ``remaining`` would be rejected as unsupported.
    remaining.pop("max_retries", None)
    if retries is None:
        raise Unsupported("max_retries=None (unlimited retries) is not supported. Use a number such as 1000")
    delay_s = float(retry_kwargs.get("countdown", remaining.pop("default_retry_delay", RETRY_DELAY_DEFAULT)))
    remaining.pop("default_retry_delay", None)
    backoff, cap_s = (
        remaining.pop("retry_backoff", False),
        float(remaining.pop("retry_backoff_max", BACKOFF_MAX_DEFAULT)),
    )
    jitter = JITTER_FRACTION if remaining.pop("retry_jitter", True) and backoff else 0.0
    if backoff:
        return Retry(int(retries) + 1, backoff_base=float(backoff), factor=2, cap=cap_s, jitter=jitter)
    return Retry(int(retries) + 1, backoff_base=delay_s, factor=1, cap=max(delay_s, 1.0), jitter=jitter)


def _build_give_up_check(options: Mapping[str, Any]) -> Callable[[BaseException], Any]:
    """Return a function that gives the reason why an error is not retried, or an empty string if it is.

    As in Celery, only the errors in ``autoretry_for`` are retried.
    """
    retried = tuple(options.get("autoretry_for") or ())
    excluded = tuple(options.get("dont_autoretry_for") or ())

    def get_reason(error: BaseException) -> str:
        if isinstance(error, excluded):
            return f"{type(error).__name__} is in dont_autoretry_for"
        return "" if isinstance(error, retried) else f"{type(error).__name__} is not in autoretry_for"

    return get_reason


def _reject_unsupported(remaining: Mapping[str, Any]) -> None:
    """Raise Unsupported for the first option that was not translated, if any."""
    for name, value in remaining.items():
        if name in _FIXED_OPTIONS:
            raise Unsupported(
                f"{name}={value!r} is not supported: tq always uses {name}={_FIXED_OPTIONS[name]!r}. Remove the option"
            )
        raise Unsupported(
            f"tq.contrib.celery does not support the option {name}={value!r}. {_suggest_alternative(name)}"
        )


def _validate_expires(expires: float | datetime.datetime) -> float:
    if isinstance(expires, datetime.datetime):
        raise Unsupported(f"expires={expires!r} is not supported. Pass a number of seconds from now, not a datetime")
    return float(expires)


def _compute_countdown(eta: datetime.datetime) -> float:
    """Return the seconds from now until ``eta``, or 0 if it has passed. Raise Unsupported if it has no time zone."""
    if eta.tzinfo is None:
        raise Unsupported(f"eta={eta!r} has no time zone. Pass a timezone-aware datetime, or use countdown=")
    return max(0.0, (eta - datetime.datetime.now(eta.tzinfo)).total_seconds())


Shaped = CeleryEmulation  # Releases up to 0.3.0 exposed this name.
