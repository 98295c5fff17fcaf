"""What a task raised, for who waits for it by Celery's calls: ``except ValueError:`` round ``get()`` takes it.

The class is found by its name, among the modules that are loaded; none is imported for it. The error is of that class
and of tq's own at once, since programs name the one or the other.
"""

from __future__ import annotations

import builtins
import sys
from functools import cache
from typing import Any, Final, TypeVar

from tq.errors import RemoteError, TaskCancelled, TaskExpired, TaskFailed, TaskSkipped, WaitTimeout

WaitError = TaskFailed | TaskCancelled | TaskExpired | TaskSkipped | WaitTimeout | RemoteError
E = TypeVar("E", bound=WaitError)

CELERY_EQUIVALENTS: Final[dict[type, tuple[str, ...]]] = {
    WaitTimeout: ("celery.exceptions.TimeoutError", "TimeoutError"),
    TaskCancelled: ("celery.exceptions.TaskRevokedError",),
    TaskExpired: ("celery.exceptions.TaskRevokedError",),
}
"""What Celery raises: programs have its classes as long as it is installed."""


def convert_error(error: E) -> E:
    """The same, also of the class that the task raised; as it is if there is no such class here."""
    names = CELERY_EQUIVALENTS.get(type(error))
    if names is None:
        remote = error if isinstance(error, RemoteError) else getattr(error, "remote", None)
        names = () if remote is None else (remote.type,)
    kinds: list[Any] = [kind for kind in map(_find_exception_class, names) if kind is not None]
    both = _combine_classes(type(error), *kinds) if kinds else None  # type: ignore[arg-type]  # classes can be hashed
    if both is None:
        return error
    raised = _create_uninitialized(both)
    raised.__dict__.update(error.__dict__, said=error)
    raised.args = (getattr(error, "remote", error).message,)
    return raised  # type: ignore[no-any-return]


def _find_exception_class(name: str) -> type[Exception] | None:
    """``ValueError``, ``shop.errors.CardRefused`` or ``shop.Client.Refused``."""
    parts = name.split(".")
    for cut in range(len(parts) - 1, -1, -1):
        found: Any = sys.modules.get(".".join(parts[:cut])) if cut else builtins
        if found is not None:
            for part in parts[cut:]:
                found = getattr(found, part, None)
            return found if isinstance(found, type) and issubclass(found, Exception) else None
    return None


@cache
def _combine_classes(ours: Any, *theirs: Any) -> type[Exception] | None:
    if any(issubclass(kind, ours) or issubclass(ours, kind) for kind in theirs):
        return None
    names = {"__module__": theirs[0].__module__, "__str__": _format_message, "__reduce__": _reduce}
    try:
        return type(theirs[0].__name__, (ours, *theirs), names)
    except TypeError:  # a class that has no heirs, or another way to make them
        return None


def _create_uninitialized(kind: type[Exception]) -> Any:
    """Without a call of ``__init__``, whose arguments nobody knows."""
    native: Any = next(one for one in kind.__mro__ if one.__module__ == "builtins")
    return native.__new__(kind)


def _format_message(error: Any) -> str:
    return str(error.message)


def _reduce(error: Any) -> Any:
    return convert_error, (error.said,)
