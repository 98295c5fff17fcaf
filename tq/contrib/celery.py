"""The shape of Celery's calls, on tq: for moving a program over one task at a time.

    from tq.contrib.celery import Celery

    app = Celery("shop", broker="127.0.0.1:7379")

    @app.task(bind=True, max_retries=3)
    def charge(self, order, amount=1): ...

    charge.delay(4711)
    charge.apply_async((4711,), {"amount": 2}, countdown=60).get(timeout=10)

Nothing of Celery is needed. What stands here does as Celery does; what tq has not (rate limits per task) or does
otherwise on purpose (pickle) is refused by name, never taken and ignored. docs/celery.md has the whole list.

One thing differs whatever one says: a task runs **at least** once, as with
``acks_late`` and ``task_reject_on_worker_lost``.
"""

from __future__ import annotations

import datetime
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import update_wrapper
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from tq.app.app import App
from tq.app.handle import TaskHandle
from tq.app.references import Shared, name_of, place_of
from tq.app.task import BoundTask, Task
from tq.app.values.annotations import signature_of
from tq.client.ids import TaskId
from tq.client.models import TaskInfo
from tq.client.specs import Retry
from tq.contrib.celery_errors import as_raised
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
from tq.verdicts import RetryAfter
from tq.words import END_NAMES, STATE_NAMES
from tq.worker.context import Context, current
from tq.worker.handlers import Handlers

RETRIES_DEFAULT: Final = 3
RETRY_DELAY_DEFAULT: Final = 180.0
BACKOFF_MAX_DEFAULT: Final = 600.0
JITTER_SHARE: Final = 0.5

PENDING, STARTED, RETRY, SUCCESS, FAILURE, REVOKED = "PENDING", "STARTED", "RETRY", "SUCCESS", "FAILURE", "REVOKED"
_STATES: Final = {
    **dict.fromkeys(STATE_NAMES, PENDING), **dict.fromkeys(END_NAMES, REVOKED),
    "running": STARTED, "completed": SUCCESS, "dead": FAILURE,
}  # fmt: skip

PRIORITY_STEP: Final = {"rabbitmq": 10, "redis": -10}
"""Between two of Celery's priorities, by the broker whose direction they have."""
PRIORITY_NONE: Final = 150
"""Ours where none is given; theirs is 0 then, with both brokers."""

_ALWAYS: Final = {
    "acks_late": True, "acks_on_failure_or_timeout": True, "reject_on_worker_lost": True, "track_started": True,
    "serializer": "json", "store_errors_even_if_ignored": True,
}  # fmt: skip
"""What is so whatever one says: the same value is taken, another one refused."""
_OF_THEIR_MODULE: Final = frozenset({
    "Task", "bugreport", "current_app", "current_task", "maybe_signature", "shared_task", "signature", "subtask", "xmap", "xstarmap",
})  # fmt: skip
_CANVAS: Final = frozenset({"Signature", "chain", "chord", "chunks", "group"})


_INSTEAD: Final = {
    "link": "use a chain: task.s(...) | next.s()", "shared_task": "use @app.task", "rate_limit": "use tq queues set QUEUE --rate",
    "base": "use worker middleware", "control": "use tq workers and tq list",
    "link_error": "call .on_error(handler.si(...)) on the signature, chain, group or chord",
    "conf": "give Celery(...) what it takes; instead of task_always_eager use tq.testing.inline(app)",
    "apply": "call it as a function, or use tq.testing.inline(app)", "autodiscover_tasks": "name the modules to tq worker",
}  # fmt: skip


def _instead(name: str) -> str:
    return _INSTEAD.get(name, "leave it out, or write this task with tq.App")


class NotHere(Unsupported, AttributeError):
    """A name that Celery has and this has not."""


class Shaped:
    """Like something of Celery's, with a part of its names."""

    _theirs = "Celery"

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise NotHere(f"{self._theirs} has {name!r}, but tq does not: {_instead(name)}")


if TYPE_CHECKING:
    from tq.contrib.celery_canvas import Signature, chain, chord, chunks, group

    __all__ = ["AsyncResult", "Celery", "MaxRetriesExceededError", "Signature", "chain", "chord", "chunks", "group"]


if not TYPE_CHECKING:  # who checks types is told by them

    def __getattr__(name: str) -> Any:
        if name in _CANVAS:
            from tq.contrib import celery_canvas

            return getattr(celery_canvas, name)
        if name in _OF_THEIR_MODULE:
            raise ImportError(f"celery has {name!r}, but tq does not: {_instead(name)}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


class MaxRetriesExceededError(Exception):
    """``self.retry()`` in the last attempt, without an exception of its own."""


class _Inner(App):
    """The App of a Celery, which stands in a module for it."""

    def __init__(self, outer: Celery, brokers: str | None) -> None:
        super().__init__(brokers)
        self._outer = outer

    def __reduce__(self) -> Any:
        return getattr, (self._outer, "tq")


class Celery(Shaped, Shared):
    """An ``App`` in the shape of Celery's. ``tq worker MODULE`` runs it,
    ``tq.testing`` takes it; ``tq`` is the App itself.

    Args:
        main: as in Celery, a name; tasks are named after their modules anyway.
        broker: ``"host:port,..."``; ``TQ_BROKERS``, then ``127.0.0.1:7379`` unless given.
        task_default_queue: where tasks wait that name no queue.
        priorities: whose direction 0 to 9 have: with ``rabbitmq`` 9 is first, with ``redis`` 0.

    Raises:
        ConfigError: ``broker`` is the URL of something else, or there is a ``backend``.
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
            raise ConfigError(f'priorities={priorities!r}: use "rabbitmq", where 9 is first, or "redis", where 0 is')
        if broker is not None and "://" in broker and not broker.startswith("tqs://"):
            raise ConfigError(
                f"broker={broker!r}: tq has its own brokers; give their addresses, for example 127.0.0.1:7379"
            )
        if backend is not None:
            raise ConfigError(f"backend={backend!r}: the brokers keep results; leave it out")
        self.main = main
        self.priority_step = PRIORITY_STEP[priorities]
        self.stands_as = ""
        self.tq = _Inner(self, broker)
        self.task_default_queue = task_default_queue
        self.tasks: dict[str, CeleryTask] = {}

    def __reduce__(self) -> str:
        """By its name in a module."""
        self.__module__, self.stands_as = place_of(self, (self.__module__, self.stands_as))
        return self.stands_as

    # ---- what tq asks of an app ----------------------------------------------------------------------

    @property
    def handlers(self) -> Handlers:
        return self.tq.handlers

    @property
    def worker_middleware(self) -> list[Any]:
        return self.tq.worker_middleware

    @property
    def resources(self) -> Mapping[str, Any]:
        return self.tq.resources

    @property
    def queues(self) -> list[str]:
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

    # ---- what Celery has -----------------------------------------------------------------------------

    def task(self, function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
        """``@app.task`` and ``@app.task(bind=True, max_retries=5, ...)``.

        Takes name, bind, queue, priority (0 to 9, as Celery's; 10 to 255 are tq's own), max_retries,
        default_retry_delay, autoretry_for, dont_autoretry_for, retry_backoff, retry_backoff_max, retry_jitter,
        retry_kwargs, time_limit, soft_time_limit, expires, ignore_result.

        Raises:
            Unsupported: there is no such thing here; it is named.
        """
        if function is not None:
            return self._declare(function, options)
        return lambda function: self._declare(function, options)

    def _declare(self, function: Callable[..., Any], options: Mapping[str, Any]) -> CeleryTask:
        task = CeleryTask(self, function, {"queue": self.task_default_queue, **options})
        self.tasks[task.name] = task
        return task

    def send_task(
        self, name: str, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult:
        """Submit a task of this app by its name. Raises NotFound: the app has none of that name."""
        if name not in self.tasks:
            raise NotFound(f"this app has no task {name!r}; it has {', '.join(sorted(self.tasks)) or 'none'}")
        return self.tasks[name].apply_async(args, kwargs, **options)

    def AsyncResult(self, id: TaskId) -> AsyncResult:
        return AsyncResult(self.tq, self.tq.handle(id))

    def close(self) -> None:
        self.tq.close()


class CeleryTask(Shaped, Shared):
    """Calling it runs the function here. ``tq`` is the task of the App."""

    _theirs = "a task of Celery"
    __qualname__: str
    MaxRetriesExceededError = MaxRetriesExceededError

    def __init__(self, app: Celery, function: Callable[..., Any], options: Mapping[str, Any]) -> None:
        self.app = app
        self._is_bound = bool(options.get("bind"))
        self._function = function
        self.max_retries = options.get("max_retries", RETRIES_DEFAULT)
        self._direct = threading.local()  # ``depth`` of calls that are no task
        settings = _settings(options, app.priority_step)
        self.default_retry_delay = float(options.get("default_retry_delay", RETRY_DELAY_DEFAULT))
        self.tq: Task[..., Any] = app.tq.task(
            name=options.get("name") or name_of(function), give_up_on=_gives_up(options), **settings
        )(self._as_called())
        update_wrapper(self, function)
        self.tq.stands_as = f"{self.__qualname__}.tq"

    def __reduce__(self) -> str:
        """As a function."""
        return place_of(self, (self.__module__, self.__qualname__))[1]

    @property
    def name(self) -> str:
        return self.tq.name

    def __repr__(self) -> str:
        return f"<CeleryTask {self.name}>"

    def _as_called(self) -> Callable[..., Any]:
        """The function without ``self``, with its signature."""
        if not self._is_bound:
            return self._function
        signature = signature_of(self._function)

        def bound(*args: Any, **kwargs: Any) -> Any:
            return self._function(self, *args, **kwargs)

        update_wrapper(bound, self._function)
        del bound.__dict__["__wrapped__"]  # it has one parameter more
        parameters = list(signature.parameters.values())[1:]
        bound.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        return bound

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        depth = getattr(self._direct, "depth", 0)
        self._direct.depth = depth + 1
        try:
            return self._as_called()(*args, **kwargs)
        finally:
            self._direct.depth = depth

    run = __call__

    # ---- submitting ----------------------------------------------------------------------------------

    def delay(self, /, *args: Any, **kwargs: Any) -> AsyncResult:
        return self.apply_async(args, kwargs)

    def apply_async(
        self, args: Iterable[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult:
        """Takes countdown, eta, expires, queue, priority, task_id, headers, time_limit, soft_time_limit, ignore_result.

        Raises:
            Unsupported: there is no such option here. InvalidRequest: the arguments do not fit the function.
        """
        task = self.with_options(options)
        return AsyncResult(self.app.tq, task.submit(*(args or ()), **(kwargs or {})))

    # ---- the canvas ----------------------------------------------------------------------------------

    def s(self, /, *args: Any, **kwargs: Any) -> Signature:
        """A call that is not submitted yet, or a part of one: the result of the task before comes first."""
        from tq.contrib.celery_canvas import Signature

        return Signature(self, args, kwargs)

    def si(self, /, *args: Any, **kwargs: Any) -> Signature:
        """One that takes no result."""
        return self.s(*args, **kwargs).set(immutable=True)

    def signature(self, args: Iterable[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Any) -> Signature:
        return self.s(*args, **(kwargs or {})).set(**options)

    def map(self, items: Iterable[Any]) -> group:
        """A task for each item, side by side."""
        return self.starmap([(item,) for item in items])

    def starmap(self, items: Iterable[Any]) -> group:
        """The same, with the arguments of each as a tuple."""
        from tq.contrib.celery_canvas import each

        return each(self, items)

    def chunks(self, items: Iterable[Any], size: int) -> group:
        """As ``starmap``; the results come in lists of ``size``."""
        from tq.contrib.celery_canvas import chunks

        return chunks(self, items, size)

    def with_options(self, options: Mapping[str, Any]) -> BoundTask[..., Any]:
        """The task of the App, with options as of ``apply_async``."""
        return self.tq.options(**submit_options(options, self.app.priority_step)) if options else self.tq

    # ---- in a handler --------------------------------------------------------------------------------

    @property
    def request(self) -> Request:
        """Of the task that runs here; of a function that was called as one, ``called_directly`` and no more."""
        if not getattr(self._direct, "depth", 0):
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
        """Ends this attempt, and lets the next one begin after ``countdown`` seconds or at ``eta``. In the
        last attempt, and where the function was called directly, ``exc`` is raised.
        ``retry(exc, countdown)`` by place is taken, too.

        Raises:
            Unsupported: more retries than the task was submitted with, other arguments, or ``throw=False``.
        """
        if isinstance(args, BaseException):
            args, exc = None, args
        if isinstance(kwargs, (int, float)):
            kwargs, countdown = None, kwargs
        if args is not None or kwargs is not None or not throw:
            raise Unsupported(
                "self.retry(): a retry always uses the task's own arguments and ends the attempt; submit a new task "
                "for anything else"
            )
        if max_retries is not None and (self.max_retries is None or max_retries > self.max_retries):
            raise Unsupported(
                f"self.retry(max_retries={max_retries}): the task has {self.max_retries}; raise it with "
                "@app.task(max_retries=...)"
            )
        wait_s = self.default_retry_delay if countdown is None else countdown
        if eta is not None:
            wait_s = _seconds_until(eta)
        bound = self.max_retries if max_retries is None else max_retries
        request = self.request
        if not request.called_directly and (bound is None or request.retries < bound):
            raise RetryAfter(wait_s, f"retry {request.retries + 1} in {wait_s:g} s: {exc!r}") from exc
        if exc is not None:
            raise exc
        if request.called_directly:
            raise sys.exc_info()[1] or RetryAfter(wait_s, "the task was called directly, so it is not retried")
        raise MaxRetriesExceededError(f"{self.name} was retried {request.retries} times")


class Request(Shaped):
    """``self.request``: what Celery tells of the task that runs."""

    _theirs = "a request of Celery"

    def __init__(self, context: Context | None, name: str = "") -> None:
        """context: None where the function was called directly; name: of its task then."""
        self.called_directly = context is None
        self.id = None if context is None else context.id
        self.task = name if context is None else context.type
        self.retries = 0 if context is None else context.attempt - 1
        self.headers = {} if context is None else dict(context.headers)
        self.delivery_info = {
            "routing_key": None if context is None else context.queue,
            "redelivered": context is not None and context.crashes > 0,
        }


class AsyncResult(Shaped):
    """A ``TaskHandle`` in the shape of Celery's result; ``tq`` is the handle."""

    _theirs = "a result of Celery"

    def __init__(self, app: App, handle: TaskHandle[Any], before: Sequence[TaskHandle[Any]] | None = None) -> None:
        """before: the steps of its chain that come first; None: the handle knows them."""
        self.tq = handle
        self._app = app
        self._before = getattr(handle, "steps", [])[:-1] if before is None else before

    @property
    def id(self) -> str:
        return self.tq.id

    task_id = id

    def __repr__(self) -> str:
        return f"<AsyncResult: {self.id}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AsyncResult) and self.id == other.id

    def __hash__(self) -> int:
        return hash(self.id)

    def get(self, timeout: float | None = None, propagate: bool = True) -> Any:
        """What the function returned. Raises what it raised; without ``propagate`` that is returned.

        The error is one of tq's as well, as ``TaskHandle.result`` has them. Raises TimeoutError: it has not ended.
        """
        try:
            return self.tq.result(timeout)
        except (TaskFailed, TaskCancelled, TaskExpired, TaskSkipped) as error:
            raised = as_raised(error)
            if propagate:
                raise raised from error.remote
            return raised
        except WaitTimeout as error:
            raise as_raised(error) from None

    @property
    def parent(self) -> AsyncResult | None:
        """In a chain, of the step before."""
        if not self._before:
            return None
        from tq.contrib.celery_canvas import result_of

        return result_of(self._app, self._before[-1], self._before[:-1])

    def _info(self) -> TaskInfo | None:
        try:
            return self.tq.status()
        except NotFound:
            return None

    @property
    def state(self) -> str:
        """PENDING (also of a task that nobody knows, as in Celery), STARTED, RETRY, SUCCESS, FAILURE or REVOKED."""
        info = self._info()
        if info is None:
            return PENDING
        if info.state == "scheduled" and info.attempt:
            return RETRY
        return _STATES[info.state]

    status = state

    def ready(self) -> bool:
        return self.state in (SUCCESS, FAILURE, REVOKED)

    def successful(self) -> bool:
        return self.state == SUCCESS

    def failed(self) -> bool:
        return self.state == FAILURE

    @property
    def result(self) -> Any:
        """The value, the failure, or None while there is neither."""
        return self.get(timeout=0, propagate=False) if self.ready() else None

    @property
    def traceback(self) -> str | None:
        info = self._info()
        return None if info is None or not info.error else info.error[2]

    def revoke(self, terminate: bool = False, wait: bool = False, timeout: float | None = None) -> None:
        """Cancel it. What runs is stopped with ``terminate`` alone; without, it goes on."""
        begun, others = ([], []) if terminate else self._parts()
        if not begun:
            self.tq.cancel(wait=(timeout or 30.0) if wait else None)
        elif others:
            self._app.client.cancel_many(others)

    def _parts(self) -> tuple[list[str], list[str]]:
        """Ids of what runs now, and of what has yet to begin."""
        steps = [step.id for step in reversed(getattr(self.tq, "steps", [])) if step.id != self.id]
        ids = [self.id, *steps]  # the last ones first: none begins because another one is cancelled
        states = self._app.client.states(ids)
        return (
            [id for id, state in zip(ids, states, strict=True) if state == "running"],
            [id for id, state in zip(ids, states, strict=True) if state in ("waiting", "scheduled", "pending")],
        )

    def forget(self) -> None:
        """Remove an ended task, with its result. Raises InvalidState while it has not ended."""
        self._app.client.purge(self.id)


# ---- options -----------------------------------------------------------------------------------------------


def _settings(options: Mapping[str, Any], priority_step: int) -> dict[str, Any]:
    """Celery's options of a declaration as ours. Raises Unsupported."""
    left = dict(options)
    for known in ("name", "bind", "autoretry_for", "dont_autoretry_for", "retry_kwargs"):
        left.pop(known, None)
    settings = _common(left, priority_step)
    settings["retry"] = _retry(left, options.get("retry_kwargs") or {})
    settings["queue"] = left.pop("queue")
    expires = left.pop("expires", None)
    if expires is not None:
        settings["expires_in"] = _seconds_left(expires)
    _refuse(left)
    return settings


def submit_options(options: Mapping[str, Any], priority_step: int) -> dict[str, Any]:
    """Translate options of ``apply_async`` to those of tq. Raises Unsupported for an option that tq lacks."""
    left = {name: value for name, value in options.items() if value is not None}
    settings = _common(left, priority_step)
    for theirs, ours in (
        ("countdown", "delay"),
        ("eta", "not_before"),
        ("task_id", "id"),
        ("queue", "queue"),
        ("headers", "headers"),
    ):
        if theirs in left:
            settings[ours] = left.pop(theirs)
    if "expires" in left:
        settings["expires_in"] = _seconds_left(left.pop("expires"))
    _refuse(left)
    return settings


def _common(left: dict[str, Any], priority_step: int) -> dict[str, Any]:
    """Takes out of ``left`` what a declaration and a submit both have."""
    settings: dict[str, Any] = {}
    limits_s = [left.pop(name) for name in ("time_limit", "soft_time_limit") if left.get(name) is not None]
    if limits_s:
        settings["timeout"] = float(min(limits_s))
    if "priority" in left:
        settings["priority"] = _priority(left.pop("priority"), priority_step)
    if left.pop("ignore_result", False):
        settings["result_ttl"] = 0
    for name, value in _ALWAYS.items():
        if name in left and left[name] == value:
            del left[name]
    return settings


def _priority(theirs: Any, step: int) -> Any:
    """0 to 9 are Celery's; what is above is ours already."""
    return PRIORITY_NONE + step * theirs if isinstance(theirs, int) and 0 <= theirs <= 9 else theirs


def _retry(left: dict[str, Any], more: Mapping[str, Any]) -> Retry:
    retries = more.get("max_retries", left.pop("max_retries", RETRIES_DEFAULT))
    left.pop("max_retries", None)
    if retries is None:
        raise Unsupported("max_retries=None: unlimited retries are not supported; give a number, for example 1000")
    delay_s = float(more.get("countdown", left.pop("default_retry_delay", RETRY_DELAY_DEFAULT)))
    left.pop("default_retry_delay", None)
    backoff, cap_s = left.pop("retry_backoff", False), float(left.pop("retry_backoff_max", BACKOFF_MAX_DEFAULT))
    jitter = JITTER_SHARE if left.pop("retry_jitter", True) and backoff else 0.0
    if backoff:
        return Retry(int(retries) + 1, backoff_base=float(backoff), factor=2, cap=cap_s, jitter=jitter)
    return Retry(int(retries) + 1, backoff_base=delay_s, factor=1, cap=max(delay_s, 1.0), jitter=jitter)


def _gives_up(options: Mapping[str, Any]) -> Callable[[BaseException], Any]:
    """A failure is final, as in Celery, unless it stands in ``autoretry_for``. Answers why."""
    retried = tuple(options.get("autoretry_for") or ())
    excluded = tuple(options.get("dont_autoretry_for") or ())

    def why(error: BaseException) -> str:
        if isinstance(error, excluded):
            return f"{type(error).__name__} is in dont_autoretry_for"
        return "" if isinstance(error, retried) else f"{type(error).__name__} is not in autoretry_for"

    return why


def _refuse(left: Mapping[str, Any]) -> None:
    for name, value in left.items():
        if name in _ALWAYS:
            raise Unsupported(f"{name}={value!r}: it is {_ALWAYS[name]!r} in tq, and cannot be changed; leave it out")
        raise Unsupported(f"{name}={value!r}: tq does not have this option; {_instead(name)}")


def _seconds_left(expires: float | datetime.datetime) -> float:
    if isinstance(expires, datetime.datetime):
        raise Unsupported("expires must be a number of seconds from now, not a date")
    return float(expires)


def _seconds_until(eta: datetime.datetime) -> float:
    if eta.tzinfo is None:
        raise Unsupported(f"eta={eta!r} has no time zone: use an aware datetime, or countdown=")
    return max(0.0, (eta - datetime.datetime.now(eta.tzinfo)).total_seconds())
