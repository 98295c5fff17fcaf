"""The ``options`` decorator, which adds tq options such as retries, timeouts and limits to a Django task.

The options are stored on the function, so that the same code also runs on other task backends.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from tq.app.arguments import Parameters
from tq.app.call_limits import CallLimits
from tq.app.declarations import describe_task
from tq.app.options import (
    DECLARATION_OPTIONS,
    KEY_OPTIONS,
    check_names,
    check_tags,
    make_permanence_check,
    static_spec_fields,
)
from tq.client.specs import Retry, TaskSpec, encode
from tq.model.manifest import TaskDeclaration
from tq.model.task_spec import parse

F = TypeVar("F", bound=Callable[..., Any])

SUPPORTED_OPTIONS: Final = DECLARATION_OPTIONS - {"queue", "priority", "delay", "headers", "name", "codec", "runtime"}
"""The supported options. Django controls the others, except that coroutines always use asyncio and arguments JSON."""
WORKER_OPTIONS: Final = ("executor", "retry_on", "give_up_on")
NO_RETRY: Final = Retry(max_attempts=1)
"""The default policy, which matches Django's own backends."""


def options(**given: Any) -> Callable[[F], F]:
    """Return a decorator that sets tq options on a Django task. Place it below Django's ``@task()``.

    Like Django's own backends, tq makes only one attempt unless you configure ``retry``.

    Args:
        **given: Options from ``TaskOptions``, such as ``retry``, ``timeout`` or ``executor``. You cannot set ``queue``,
            ``priority``, ``delay``, ``headers``, ``name``, ``codec`` or ``runtime`` here. Django controls scheduling
            and naming, arguments are serialized as JSON, and coroutines run on asyncio.

    Raises:
        TypeError: An option name is unknown.
        InvalidRequest: An option has an invalid value.
        ConfigError: ``retry_on`` or ``give_up_on`` is invalid.

    Example:
        ```python
        @task()
        @options(retry=Retry(max_attempts=5), timeout=60)
        def send_receipt(order_id): ...
        ```
    """
    validate_options("@options()", given)

    # The function is returned unchanged, with the options attached for tq's Django backend to read.
    def keep(function: F) -> F:
        vars(function)["tq_options"] = given
        return function

    return keep


def validate_options(location: str, values: Mapping[str, Any]) -> None:
    """Raise if a Django task's tq options are invalid. ``location`` names their source in the error.

    The values are checked by encoding and parsing a sample task, in which a constant stands in for each key function.
    """
    check_names(location, values, SUPPORTED_OPTIONS)
    # Building the check raises ConfigError if either option is invalid.
    make_permanence_check(values.get("retry_on"), values.get("give_up_on"))
    keys: dict[str, Any] = {
        name: "key" if callable(values[name]) else values[name] for name in KEY_OPTIONS if name in values
    }
    parse(encode(TaskSpec("task", **_build_static_fields(values), **keys), bytes(16)))


def build_spec_fields(values: Mapping[str, Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a Django task's tq options (``values``) to the ``TaskSpec`` fields for one call.

    A key option, such as ``concurrency_key``, may be a function. It is then called with the call's arguments to compute
    the key.
    """
    keys = {
        name: key(*args, **kwargs) if callable(key) else key
        for name in KEY_OPTIONS
        if (key := values.get(name)) is not None
    }
    spec_fields = _build_static_fields(values) | keys
    if callable(tags := values.get("tags")):
        spec_fields["tags"] = check_tags(tags(*args, **kwargs) or ())
    for name, limit in (("concurrency_key", "concurrency"), ("rate_key", "rate")):
        if spec_fields.get(name) is None:  # This call has no key, so the limit does not apply.
            spec_fields.pop(limit, None)
    return spec_fields


def build_limits(task: Any, values: Mapping[str, Any]) -> CallLimits | None:
    """Return the named limits in a Django task's tq options. Their functions do not receive the ``TaskContext``."""
    if not values.get("limits"):
        return None
    function = partial(task.func, None) if task.takes_context else task.func
    return CallLimits(f"task {task.module_path}", values["limits"], Parameters(function, task.module_path))


def describe(task: Any, values: Mapping[str, Any]) -> TaskDeclaration:
    """Return a Django task as the manifest lists it."""
    declared = {name: value for name, value in values.items() if name not in WORKER_OPTIONS}
    return describe_task(task.module_path, {"retry": NO_RETRY, "queue": task.queue_name, **declared})


def _build_static_fields(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``TaskSpec`` fields that are the same for every call of a task. By default, a task is not retried."""
    # WORKER_OPTIONS, such as `executor`, only affect how the worker runs the task, so they are not submitted.
    return static_spec_fields(
        {"retry": NO_RETRY} | {name: value for name, value in values.items() if name not in WORKER_OPTIONS}
    )
