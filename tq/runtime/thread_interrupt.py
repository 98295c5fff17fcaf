"""Raises an exception in another thread, through the C function ``PyThreadState_SetAsyncExc``.

The interpreter raises the exception when the thread next runs Python code, so a long C call finishes first. A thread
has at most one pending exception.
"""

from __future__ import annotations

import ctypes
import logging
import threading
from typing import Final

from tq.runtime.capability import Capability
from tq.runtime.frames import thread_frame

_DELIVERY_LOOPS: Final = 400  # The interpreter checks for a pending exception in every iteration of a loop.
_LOCK_HOLDING_FILES: Final = (logging.__file__, "<frozen importlib._bootstrap>")
_LOCK_HOLDING_CODE: Final = (threading.Condition.__enter__.__code__, threading.Condition.__exit__.__code__)
_THREAD_START_CODE: Final = threading.Thread.start.__code__
_THREAD_START_DEPTH: Final = 4  # How many frames below ``Thread.start`` a thread can be.


class _Dummy(BaseException):
    pass


def raise_in_thread(thread_id: int, exception: type[BaseException]) -> None:
    """Make the thread raise the exception. Nothing happens if it has exited. This needs ``INJECTION``."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(exception))


def cancel_exception(thread_id: int) -> None:
    """Withdraw the thread's pending exception, if it has not been raised yet. This needs ``INJECTION``."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), None)


def is_in_critical_section(thread_id: int) -> bool:
    """Return whether the thread is in standard library code that an exception would probably leave deadlocked."""
    frame = thread_frame(thread_id)
    if frame is not None and (frame.f_code.co_filename in _LOCK_HOLDING_FILES or frame.f_code in _LOCK_HOLDING_CODE):
        return True
    for _ in range(_THREAD_START_DEPTH):
        if frame is None:
            return False
        if frame.f_code is _THREAD_START_CODE:
            # Until the new thread runs, Python 3.11 knows it by its creator's ID, so it could receive the exception.
            return frame.f_locals["self"].ident is None
        frame = frame.f_back
    return False


def _raise_and_catch() -> bool:
    """Inject an exception into this thread, and return whether it arrived."""
    try:
        raise_in_thread(threading.get_ident(), _Dummy)
        for _ in range(_DELIVERY_LOOPS):
            pass
    except _Dummy:
        return True
    return False


INJECTION: Final = Capability(
    "interrupt a thread",
    "A `def` handler that times out or is cancelled runs until it checks `current().cancelled` or returns. A child "
    "process is still killed after its grace period.",
    lambda: _raise_and_catch() and not is_in_critical_section(threading.get_ident()),
)
