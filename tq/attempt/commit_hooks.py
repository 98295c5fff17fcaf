"""Reports the submissions that are lost when ``Stopped`` or an error aborts a database transaction's commit hooks.

The hooks cannot report this themselves. The exception may arrive in the application's own hook, or the process may be
killed while a hook is blocked. Hooks are therefore registered here, so that the interrupting thread can list them.
The references are weak, because Django signals a rollback only by dropping its hooks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from threading import get_ident
from traceback import walk_tb
from typing import Final
from weakref import ref

from tq.runtime.commits import is_commit
from tq.util.submission_log import get_submission_logger
from tq.verdicts import Stopped

Hook = Callable[[], None]
Tasks = list[tuple[str, str | None]]
"""The type of each task, and its ID if it already has one."""

_INTERRUPTED: Final = "the submitting task was interrupted during a commit or its hooks"
_UNSENT: Final[dict[ref[Hook], tuple[int, Tasks]]] = {}


def track_hook(hook: Hook, tasks: Tasks, thread_id: int, *, is_robust: bool = True) -> Hook:
    """Wrap a Django commit hook that will submit ``tasks`` in that thread. The list is emptied when it has run.

    Unless the hook ``is_robust``, its error makes Django drop the later hooks, whose tasks are then reported.
    """

    @wraps(hook)
    def tracked() -> None:
        try:
            hook()
        except Stopped:
            report_unsent(take_unsent(thread_id))
            raise
        except Exception:
            tasks.clear()  # The hook reports its own errors.
            if not is_robust:
                report_unsent(take_unsent(thread_id), "an earlier submission after the commit has failed")
            raise
        tasks.clear()

    # A callback in Python, such as that of `WeakKeyDictionary`, would swallow a `Stopped` that arrived in it.
    _UNSENT[ref(tracked, _UNSENT.pop)] = thread_id, tasks
    return tracked


def take_unsent(thread_id: int) -> Tasks:
    """Return the tasks of the thread's unfinished hooks, except those that an earlier call has returned."""
    unsent: Tasks = []
    for owner, tasks in list(_UNSENT.values()):
        if owner == thread_id:
            unsent += tasks
            tasks.clear()
    return unsent


def report_if_in_commit(stopped: Stopped) -> None:
    """Report this thread's unsent tasks if the exception has aborted a commit. Its traceback keeps the hooks alive."""
    if _UNSENT and any(is_commit(frame) for frame, _line in walk_tb(stopped.__traceback__)):
        report_unsent(take_unsent(get_ident()))


def report_unsent(tasks: Tasks, cause: str = _INTERRUPTED) -> None:
    """Log one error for each task type, because a log handler may be slow."""
    ids_by_type: dict[str, list[str | None]] = {}
    for name, id in tasks:
        ids_by_type.setdefault(name, []).append(id)
    for name, ids in ids_by_type.items():
        get_submission_logger("tq.contrib.django").error(
            f"tq: task %s may have lost %d submission(s), because {cause}. If the data was committed, submit the "
            "missing tasks again. To prevent this, use the outbox. Task IDs: %s",
            name,
            len(ids),
            ", ".join(filter(None, ids)) or "not assigned yet",
        )


def report_interrupted_commit(tasks: Tasks, stack: str) -> None:
    """Log the unsent tasks, and a warning that covers the submissions of the application's own hooks."""
    report_unsent(tasks)
    get_submission_logger("tq.app").warning(
        "tq: a task was interrupted during a slow database commit or its hooks. The data may be committed, but any "
        "remaining hooks will not run. If they submit tasks, use the outbox instead, so that no task is lost. "
        "The task was interrupted here:\n%s",
        stack,
    )
