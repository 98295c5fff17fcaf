"""Converts tq's errors so that ``except ValueError:`` around Celery's ``get()`` catches a task's ``ValueError``.

The task's exception class is looked up by name among the modules that are already imported. The converted error is an
instance of both that class and tq's own, because programs may catch either.
"""

import builtins
import sys
from functools import cache
from typing import Any, Final

from tq.errors import RemoteError, TaskCancelled, TaskExpired, TaskFailed, TaskSkipped, WaitTimeout

WaitError = TaskFailed | TaskCancelled | TaskExpired | TaskSkipped | WaitTimeout | RemoteError

CELERY_EQUIVALENTS: Final[dict[type, tuple[str, ...]]] = {
    WaitTimeout: ("celery.exceptions.TimeoutError", "TimeoutError"),
    TaskCancelled: ("celery.exceptions.TaskRevokedError",),
    TaskExpired: ("celery.exceptions.TaskRevokedError",),
}
"""The exceptions that Celery raises in the same situations. Programs can catch them while Celery is installed."""


def convert_error[E: WaitError](error: E) -> E:
    """Return a copy of a tq error that ``except`` clauses written for Celery also catch.

    The copy's class inherits from the tq error's class and from Celery's equivalent. If Celery has no equivalent, the
    second base is the class of the exception that the task raised. The error is returned unchanged if that class has
    not been imported or the classes cannot be combined.
    """
    names = CELERY_EQUIVALENTS.get(type(error))
    if names is None:
        # A `RemoteError` describes the exception that the task raised. Other tq errors may carry one in `remote`.
        remote = error if isinstance(error, RemoteError) else getattr(error, "remote", None)
        names = () if remote is None else (remote.type,)
    classes: list[Any] = [error_class for error_class in map(_find_exception_class, names) if error_class is not None]
    combined = _combine_classes(type(error), *classes) if classes else None  # type: ignore[arg-type]  # Classes are hashable.
    if combined is None:
        return error
    converted = _create_uninitialized(combined)
    converted.__dict__.update(error.__dict__, said=error)  # `said` keeps the original error, for pickling.
    # Use the message of the task's own exception if there is one.
    converted.args = (getattr(error, "remote", error).message,)
    return converted  # type: ignore[no-any-return]


def _find_exception_class(name: str) -> type[Exception] | None:
    """Find an exception class such as ``ValueError`` or ``shop.Client.Refused`` without importing anything."""
    parts = name.split(".")
    # It is unknown where the module's name ends, so try the longest prefix first, and the builtins last.
    for module_depth in range(len(parts) - 1, -1, -1):
        target: Any = sys.modules.get(".".join(parts[:module_depth])) if module_depth else builtins
        if target is not None:
            for part in parts[module_depth:]:
                target = getattr(target, part, None)
            return target if isinstance(target, type) and issubclass(target, Exception) else None
    return None


@cache
def _combine_classes(tq_class: Any, *other_classes: Any) -> type[Exception] | None:
    """Create a subclass of all the classes, or return None if that is unnecessary or impossible."""
    # There is nothing to combine if one class already inherits from the other.
    if any(issubclass(error_class, tq_class) or issubclass(tq_class, error_class) for error_class in other_classes):
        return None
    # The class takes its name and module from the first of `other_classes`. `_reduce` makes it picklable.
    namespace = {"__module__": other_classes[0].__module__, "__str__": _format_message, "__reduce__": _reduce}
    try:
        return type(other_classes[0].__name__, (tq_class, *other_classes), namespace)
    except TypeError:  # The class is final, or has an incompatible metaclass or layout.
        return None


def _create_uninitialized(error_class: type[Exception]) -> Any:
    """Create an exception without calling ``__init__``, whose arguments are unknown."""
    # Use `__new__` of the nearest built-in base class, because a custom `__new__` may require arguments too.
    native: Any = next(base for base in error_class.__mro__ if base.__module__ == "builtins")
    return native.__new__(error_class)


def _format_message(error: Any) -> str:
    """Serve as ``__str__`` of a converted error, so that it shows tq's message."""
    return str(error.message)


def _reduce(error: Any) -> Any:
    """Pickle a converted error as its original tq error (``said``), because its class was created at run time."""
    return convert_error, (error.said,)
