"""Interrupts a thread by raising ``Stopped`` in it, which is the only way to stop a Python thread from outside.

The exception can arrive at any instruction, and can leave any lock, queue or connection broken. tq does not try to
repair the application's objects. Instead, it limits the damage in three steps:

1. A thread in standard library code that is known to be fragile gets a moment to leave it first.
2. The interrupted thread releases the locks that the worker itself needs (``release_leaked_locks``).
3. A child process is replaced. The worker restarts if later tasks are blocked (``lifecycle/restart_policy.py``).

Callers must follow three rules:
- Interrupt at most once per attempt, and only a thread that may be in that attempt's handler.
- Expect ``Stopped`` anywhere in the code around the handler, until the thread has called ``cancel_interrupt``.
- Have the thread call ``release_leaked_locks`` afterwards, and run no further attempt in it.
"""

from __future__ import annotations

from typing import Final

from tq.runtime.standard_locks import standard_locks
from tq.runtime.thread_interrupt import INJECTION, cancel_exception, is_in_critical_section, raise_in_thread
from tq.system import RealClock
from tq.util.interrupt_safe import Event, release_if_owned, release_own_locks
from tq.verdicts import Stopped

POLLS_MAX: Final = 400  # On a busy machine, the other thread may not be scheduled for a while.
POLL_S: Final = 0.0005
DELAY_MS_MAX: Final = 1_000  # Each poll takes much longer while other threads compete for the GIL.
_CLOCK: Final = RealClock()


class _State:
    count = 0


def interrupt(thread_id: int) -> None:
    """Raise ``Stopped`` in the thread. Nothing happens if the thread has exited."""
    if not INJECTION.is_available():
        return
    _State.count += 1
    until_ms = _CLOCK.monotonic_ms() + DELAY_MS_MAX
    for _ in range(POLLS_MAX):
        if _CLOCK.monotonic_ms() >= until_ms or not is_in_critical_section(thread_id):
            break
        Event().wait(POLL_S)
    raise_in_thread(thread_id, Stopped)


def cancel_interrupt(thread_id: int) -> None:
    """Cancel a pending ``interrupt``. The exception may already have been raised, but it will not be raised later."""
    if INJECTION.is_available():
        cancel_exception(thread_id)


def interrupt_count() -> int:
    """Return how many threads have been interrupted in this process."""
    return _State.count


def release_leaked_locks() -> None:
    """Release the locks of tq, ``logging`` and ``threading`` that an interrupt has left with the calling thread."""
    release_own_locks()
    for lock in standard_locks():
        release_if_owned(lock)
