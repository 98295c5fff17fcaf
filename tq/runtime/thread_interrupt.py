"""Raises an exception in another thread, through the C function ``PyThreadState_SetAsyncExc``.

The interpreter raises the exception when the thread next runs Python code, so a long C call finishes first. A thread
has at most one pending exception.
"""

import ctypes
import logging
import threading
from typing import Final

from tq.runtime.frames import thread_frame

_LOCK_HOLDING_FILES: Final = (logging.__file__, "<frozen importlib._bootstrap>")
_LOCK_HOLDING_CODE: Final = (threading.Condition.__enter__.__code__, threading.Condition.__exit__.__code__)


def raise_in_thread(thread_id: int, exception: type[BaseException]) -> None:
    """Make the thread raise the exception. Nothing happens if it has exited."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(exception))


def cancel_exception(thread_id: int) -> None:
    """Withdraw the thread's pending exception, if it has not been raised yet."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), None)


def is_in_critical_section(thread_id: int) -> bool:
    """Return whether the thread is in standard library code that an exception would probably leave deadlocked."""
    frame = thread_frame(thread_id)
    return frame is not None and (frame.f_code.co_filename in _LOCK_HOLDING_FILES or frame.f_code in _LOCK_HOLDING_CODE)
