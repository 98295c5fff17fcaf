"""Interrupts a thread by raising ``Stopped`` in it, which is the only way to stop a Python thread from outside.

The exception can arrive at any instruction, and can leave any lock, queue or connection broken. tq does not try to
repair the application's objects. Instead, it limits the damage in three steps:

1. A thread in standard library code that is known to be fragile gets a moment to leave it first. So does a thread in
   a database commit, whose hooks may submit tasks. If that takes too long, the loss is logged.
2. The interrupted thread releases the locks that the worker itself needs (``release_leaked_locks``).
3. A child process is replaced. The worker restarts if later tasks are blocked (``lifecycle/restart_policy.py``).

Callers must follow three rules:
- Interrupt at most once per attempt, and only a thread that may be in that attempt's handler.
- Expect ``Stopped`` anywhere in the code around the handler, until the thread has called ``cancel_interrupt``.
- Have the thread call ``release_leaked_locks`` afterwards, and run no further attempt in it.
"""

import threading
from collections.abc import Callable
from typing import Final

from tq.runtime.frames import frames_from, thread_frame
from tq.runtime.standard_locks import standard_locks
from tq.runtime.thread_interrupt import cancel_exception, is_in_critical_section, raise_in_thread
from tq.system import RealClock
from tq.util.host_process import has_embedded_worker
from tq.util.interrupt_safe import Event, release_if_owned, release_own_locks
from tq.util.libraries import list_hooks
from tq.util.submission_log import get_submission_logger
from tq.verdicts import Stopped

POLLS_MAX: Final = 400  # On a busy machine, the other thread may not be scheduled for a while.
POLL_S: Final = 0.0005
DELAY_MS_MAX: Final = 1_000  # Each poll takes much longer while other threads compete for the GIL.
COMMIT_MS_MAX: Final = 1_000  # With `REPORT_S_MAX`, this must fit into the worker's cleanup time after a drain.
COMMIT_POLL_S: Final = 0.002
REPORT_S_MAX: Final = 0.25
_CLOCK: Final = RealClock()


class _State:
    count = 0


def can_interrupt() -> bool:
    """Return whether ``interrupt`` has an effect. An embedded worker could not restart to repair its damage."""
    return not has_embedded_worker()


def interrupt(thread_id: int) -> None:
    """Raise ``Stopped`` in the thread. Nothing happens if the thread has exited.

    This blocks for up to a second if the thread ``is_committing``.
    """
    if not can_interrupt():
        return
    _State.count += 1
    try:
        _wait_for_safe_point(thread_id)
    finally:  # A handler that is interrupting its step can be interrupted itself.
        if is_committing(thread_id):
            _interrupt_commit(thread_id)
        else:
            raise_in_thread(thread_id, Stopped)


def is_committing(thread_id: int) -> bool:
    """Return whether an interrupt could abort the hooks of a database commit in that thread.

    ``Stopped`` waits for such a commit, and the thread may run briefly after it.
    """
    return any(any(map(hooks.is_commit, frames_from(thread_frame(thread_id)))) for hooks in list_hooks())


def cancel_interrupt(thread_id: int) -> None:
    """Cancel a pending ``interrupt``. The exception may already have been raised, but it will not be raised later."""
    cancel_exception(thread_id)


def interrupt_count() -> int:
    """Return how many threads have been interrupted in this process."""
    return _State.count


def release_leaked_locks() -> None:
    """Release the locks of tq, ``logging`` and ``threading`` that an interrupt has left with the calling thread."""
    release_own_locks()
    for lock in standard_locks():
        release_if_owned(lock)


def _wait_for_safe_point(thread_id: int) -> None:
    commit_until_ms = _CLOCK.monotonic_ms() + COMMIT_MS_MAX
    _wait_for_commit(thread_id, commit_until_ms)
    until_ms = _CLOCK.monotonic_ms() + DELAY_MS_MAX
    for _ in range(POLLS_MAX):
        if _CLOCK.monotonic_ms() >= until_ms or not is_in_critical_section(thread_id):
            break
        Event().wait(POLL_S)
        _wait_for_commit(thread_id, commit_until_ms)


def _wait_for_commit(thread_id: int, until_ms: int) -> None:
    while _CLOCK.monotonic_ms() < until_ms and is_committing(thread_id):
        Event().wait(COMMIT_POLL_S)


def _interrupt_commit(thread_id: int) -> None:
    frames = reversed(list(frames_from(thread_frame(thread_id))))
    stack = "\n".join(f"  {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}" for frame in frames)
    reports = [hooks.before_commit_interrupt(thread_id) for hooks in list_hooks()]
    raise_in_thread(thread_id, Stopped)
    # The interrupted thread may hold a log handler's lock, which it releases only after this call has returned.
    reporter = threading.Thread(target=_report_commit, args=[reports, stack], name="tq-log", daemon=True)
    try:
        reporter.start()
    except RuntimeError:  # The process has run out of threads.
        _report_commit(reports, stack)
    else:
        reporter.join(REPORT_S_MAX)


def _report_commit(reports: list[Callable[[], None]], stack: str) -> None:
    """Log the unsent tasks, and a warning that covers the submissions of the application's own hooks."""
    for report in reports:
        report()
    get_submission_logger("tq.app").warning(
        "tq: a task was interrupted during a slow database commit or its hooks. The data may be committed, but any "
        "remaining hooks will not run. If they submit tasks, use the outbox instead, so that no task is lost. "
        "The task was interrupted here:\n%s",
        stack,
    )
