"""Raises ``Stopped`` in another thread, which is the only way to stop a Python thread from outside.

``PyThreadState_SetAsyncExc`` makes the interpreter raise an exception in a thread at its next bytecode, whether that is
in the handler, in the code around it, or after it. A thread has at most one pending exception, and passing None cancels
it if it has not been raised. The exception is not delivered during a long C call, such as a socket read, a lock or a
large sort, but when the call returns. A hard stop requires a process.

Not all of the standard library tolerates this. A thread that is interrupted while taking a ``logging`` or import lock
may leave it locked, which blocks all later logging or imports. A thread that is starting another may wait forever,
because on Python 3.11 the new thread receives the exception. A thread in such code therefore gets a moment to leave it
first. Python 3.14 can leave the lock of any ``with`` statement locked, which ``leaked_lock.py`` repairs.

Callers must follow three rules:
- Interrupt at most once per attempt, and only a thread that may be in that attempt's handler.
- Cancel a pending interrupt before the thread starts another attempt.
- Expect ``Stopped`` anywhere in the code around the handler.
"""

from __future__ import annotations

import ctypes
import logging
import sys
import threading
from typing import Final

from tq.verdicts import Stopped
from tq.worker.executors.leaked_lock import release_leaked_lock

LOCK_HOLDING_FILES: Final = (logging.__file__, "<frozen importlib._bootstrap>")
THREAD_START_CODE: Final = threading.Thread.start.__code__
THREAD_START_DEPTH: Final = 4  # How many frames below ``Thread.start`` a thread can be.
POLLS_MAX: Final = 400  # On a busy machine, the other thread may not be scheduled for a while.
POLL_S: Final = 0.0005
_NEVER: Final = threading.Event()

_set_async_exc = ctypes.pythonapi.PyThreadState_SetAsyncExc


class _DummyInterrupt(BaseException):
    pass


class _ReleasingStopped(Stopped):
    """A factory for ``Stopped``, which the interpreter calls in the interrupted thread, where it is interrupted."""

    def __new__(cls, *_arguments: object) -> Stopped:  # type: ignore[misc]
        """Return a ``Stopped`` exception, after releasing any lock that the exception would leave locked.

        That happens if the interrupted frame has acquired the lock of a ``with`` statement, but has not entered the
        block.
        """
        release_leaked_lock(sys._getframe(1))
        return Stopped()


_INTERRUPT_TYPE: Final = _ReleasingStopped if sys.version_info >= (3, 14) else Stopped


def interrupt(thread_id: int) -> None:
    """Raise ``Stopped`` in the thread. Nothing happens if the thread has exited.

    A thread that holds a logging or import lock, or is starting another thread, first gets a moment to finish that,
    because an exception there could deadlock the process.
    """
    for _ in range(POLLS_MAX):
        if not _is_in_critical_section(thread_id):
            break
        _NEVER.wait(POLL_S)  # This event is never set, so this is a short sleep.
    # `_INTERRUPT_TYPE` is `Stopped`, or from Python 3.14 a factory that also releases a half-acquired lock.
    _set_async_exc(ctypes.c_ulong(thread_id), ctypes.py_object(_INTERRUPT_TYPE))


def cancel_interrupt(thread_id: int) -> None:
    """Cancel a pending ``interrupt``. The exception may already have been raised, but it will not be raised later."""
    _set_async_exc(ctypes.c_ulong(thread_id), None)
    if sys.version_info < (3, 13):  # These versions leave a flag set, which can hang a debugger or coverage.
        _clear_async_exception_flag()


def _clear_async_exception_flag() -> None:
    """Reset the interpreter's pending-exception flag by raising and catching a dummy exception.

    Before Python 3.13, cancelling an asynchronous exception leaves the flag set. The interpreter then checks it on
    every call, and loops forever on the first call that a debugger or coverage traces. Raising an exception in any
    thread clears it.
    """
    try:
        _set_async_exc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(_DummyInterrupt))
        # Keep executing bytecode until the interpreter delivers the exception.
        for _ in range(POLLS_MAX):
            pass
    except _DummyInterrupt:
        return


def _is_in_critical_section(thread_id: int) -> bool:
    """Return whether the thread is in code where an interrupt could deadlock the process."""
    frame = sys._current_frames().get(thread_id)
    if frame is not None and frame.f_code.co_filename in LOCK_HOLDING_FILES:
        return True
    for _ in range(THREAD_START_DEPTH):  # Look for `Thread.start` among the innermost frames.
        if frame is None:
            return False
        if frame.f_code is THREAD_START_CODE:
            # Until the new thread runs, the interpreter knows it by its creator's ID, so it could receive the
            # exception.
            return frame.f_locals["self"].ident is None
        frame = frame.f_back
    return False
