"""Recognizes the tasks whose ``apply_async`` does more than send a message.

The cluster submits a stored message for each run of a schedule, so ``apply_async`` is called only when beat starts.
celery-once and celery-singleton take a lock there, which the task releases. Only a running beat can respect that lock.
"""

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from celery import Task
from celery.beat import ScheduleEntry

_Release = Callable[[Any, Sequence[Any], Mapping[str, Any]], object]
_RELEASES: Final[Mapping[str, _Release]] = {
    "celery_once": lambda task, args, kwargs: task.once_backend.clear_lock(task.get_key(args, kwargs)),
    "celery_singleton": lambda task, args, kwargs: task.release_lock(args, kwargs),
}
"""The function that releases a task's lock, by the package that defines the task's base class."""

log = logging.getLogger("tq.contrib.under_celery.beat")


def overrides_apply_async(task: Task | None) -> bool:
    """Return whether a task has its own ``apply_async``. A patch of Celery's base class, as by Sentry, is not one."""
    inherited = inspect.getattr_static(Task, "apply_async")
    return inspect.getattr_static(task, "apply_async", inherited) is not inherited


def takes_lock(task: Task | None) -> bool:
    return bool(_find_locking_packages(task))


def release_lock(task: Task, entry: ScheduleEntry) -> None:
    """Release the lock that sending ``entry`` takes, or log why that has failed."""
    try:
        for package in _find_locking_packages(task):
            _RELEASES[package](task, entry.args or (), entry.kwargs)
    except Exception as error:  # noqa: BLE001  # The lock's backend can raise anything, which must not stop beat.
        log.error(
            "beat: cannot release the lock that an earlier beat may have taken for entry %s: %r. Release it manually, "
            "because the task does not run while it is locked",
            entry.name,
            error,
        )


def _find_locking_packages(task: Task | None) -> set[str]:
    return _RELEASES.keys() & {base.__module__.partition(".")[0] for base in type(task).__mro__}
