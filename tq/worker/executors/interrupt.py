"""Raise Stopped in another thread: the only way to end a Python thread from outside, and a soft one.

``PyThreadState_SetAsyncExc`` makes the interpreter raise an exception in a thread at its next bytecode, wherever it
is: in the handler, in our frame around it, or behind it. At most one is pending a thread; None takes it back as long
as it was not raised. The order does not reach a thread inside one long call of C (a socket, a lock, a big sort): it
comes when that call returns. Who needs a hard stop uses a process.

Python's own code is not all made for that. One that is interrupted while it takes a lock of ``logging``, or of an
import, may leave it taken, and all that log or import later would wait for ever; one that starts a thread may wait for
it for ever, because the new one gets the order (Python 3.11). So whoever stands there gets a moment to go on first.

So the callers keep three rules: it is set once a job, only on a thread that may be in that job's handler; what is
pending is taken back before the thread gets another job; and the code round the handler expects it anywhere.
"""

from __future__ import annotations

import ctypes
import logging
import sys
import threading
from typing import Final

from tq.verdicts import Stopped

LOCK_HOLDING_FILES: Final = (logging.__file__, "<frozen importlib._bootstrap>")
THREAD_START_CODE: Final = threading.Thread.start.__code__
THREAD_START_DEPTH: Final = 4  # frames of Python's, from there on
POLLS_MAX: Final = 400  # on a busy machine who stands there may not run for a while
POLL_S: Final = 0.0005
_NEVER: Final = threading.Event()

_set_async_exc = ctypes.pythonapi.PyThreadState_SetAsyncExc


class _DummyInterrupt(BaseException):
    pass


def interrupt(ident: int) -> None:
    """Have Stopped raised in the thread; nothing happens if it has ended."""
    for _ in range(POLLS_MAX):
        if not _is_in_critical_section(ident):
            break
        _NEVER.wait(POLL_S)
    _set_async_exc(ctypes.c_ulong(ident), ctypes.py_object(Stopped))


def cancel_interrupt(ident: int) -> None:
    """Once this returns, no earlier ``interrupt`` will raise in the thread (it may have, already)."""
    _set_async_exc(ctypes.c_ulong(ident), None)
    if sys.version_info < (3, 13):
        _clear_async_exception_flag()


def _clear_async_exception_flag() -> None:
    """An order that was taken back leaves these interpreters looking for it at every call, and for ever at the first
    one that a debugger or coverage traces. One that is raised ends that, in whatever thread."""
    try:
        _set_async_exc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(_DummyInterrupt))
        for _ in range(POLLS_MAX):
            pass
    except _DummyInterrupt:
        return


def _is_in_critical_section(ident: int) -> bool:
    """Whether it stands where an order would hurt others."""
    frame = sys._current_frames().get(ident)
    if frame is not None and frame.f_code.co_filename in LOCK_HOLDING_FILES:
        return True
    for _ in range(THREAD_START_DEPTH):
        if frame is None:
            return False
        if frame.f_code is THREAD_START_CODE:
            return frame.f_locals["self"].ident is None  # until the new one runs, both have the same number
        frame = frame.f_back
    return False
