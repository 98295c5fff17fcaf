"""Reports the submissions that are lost when ``Stopped`` or an error aborts the commit hooks of a Django transaction.

The hooks cannot report this themselves. The exception may arrive in the application's own hook, or the process may be
killed while a hook is blocked. Hooks are therefore registered here, so that the interrupting thread can list them.
The references are weak, because Django signals a rollback only by dropping its hooks.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from threading import get_ident
from traceback import walk_tb
from types import FrameType
from typing import Final
from weakref import ref

from tq.runtime.frames import module_of, variables_of
from tq.util.submission_log import get_submission_logger
from tq.verdicts import Stopped

Hook = Callable[[], None]
Tasks = list[tuple[str, str | None]]
"""The type of each task, and its ID if it already has one."""

# The outbox has already stored its tasks, so they do not depend on this hook.
_OUTBOX_HOOK: Final = "tq.contrib.outbox.relay.wake_relays"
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


def is_commit(frame: FrameType) -> bool:
    """Return whether a frame is running commit hooks, or is committing a transaction whose hooks may submit tasks."""
    # The frame keeps running, so a variable may not be set yet. Another version of Django may also lack it.
    with suppress(KeyError, AttributeError):
        match module_of(frame), frame.f_code.co_qualname:
            case "django.db.backends.base.base", "BaseDatabaseWrapper.run_and_clear_commit_hooks":
                return True
            case "django.db.transaction", "Atomic.__exit__":
                connection = variables_of(frame)["connection"]
                if variables_of(frame)["exc_type"] is None and not connection.in_atomic_block:
                    return any(_name_hook(entry[1]) != _OUTBOX_HOOK for entry in connection.run_on_commit)
    return False


def _name_hook(hook: object) -> str:
    return f"{getattr(hook, '__module__', '')}.{getattr(hook, '__name__', '')}"
