"""Keeps a log call from failing or hanging the task that makes it.

A log call runs the application's code: filters, handlers, processors and ``__repr__`` methods. That code may raise, or
log again without end. An exception from a signal handler is different: it interrupts the task, so it must get through.
"""

from __future__ import annotations

import signal
import threading
import traceback
from collections.abc import Callable
from typing import Any, Final, NoReturn

from tq.observability import log_setup

DEPTH_MAX: Final = 10
"""Limit on nested log calls. Python's recursion limit does not suffice: each level renders its values several times and
survives a RecursionError, so the work would grow exponentially."""


class _Thread(threading.local):
    depth = 0
    is_runaway = False  # DEPTH_MAX was reached. Nested calls are dropped until the outermost one returns.
    interruption: Exception | None = None


_thread: Final = _Thread()


def never_raising(call: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a log call so that it reports a failure and returns None instead of raising.

    Nesting is limited to ``DEPTH_MAX`` log calls, in case a handler or ``__repr__`` logs without end. An exception that
    a signal handler raised during the call is raised again when the outermost call returns.
    """

    def guard(*args: Any, **kwargs: Any) -> Any:
        depth = _thread.depth
        # `_thread` is per-thread state. Once the limit is reached, `is_runaway` drops all further nested calls until
        # the outermost one returns, and the problem is reported only once.
        if depth >= DEPTH_MAX or _thread.is_runaway:
            if not _thread.is_runaway:
                _thread.is_runaway = True
                report_failure(RecursionError())
            return None
        try:
            _thread.depth = depth + 1
            return call(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - logging must not fail a task
            report_failure(error)
            return None
        finally:
            _thread.depth = depth
            if depth == 0:
                interruption, _thread.interruption, _thread.is_runaway = _thread.interruption, None, False
                if interruption is not None:
                    raise interruption

    return guard


def interrupt(error: Exception) -> NoReturn:
    """Raise ``error`` from a signal handler, in a way that a log call in progress cannot swallow.

    Log handlers catch every exception, so the error is also saved and raised again when the log call returns.
    """
    if _thread.depth:
        _thread.interruption = error
    raise error


def report_failure(error: Exception) -> None:
    """Write an error to the log, saying that one of the application's log calls raised an exception.

    The original line and the exception's message are omitted, because the application has not redacted them. An
    exception from a signal handler is meant to interrupt the task, so it is raised again instead.
    """
    if _is_from_signal_handler(error):
        raise error
    # Show the whole path to the error. The last two stack frames are this function and tq's wrapper.
    calls = [*traceback.extract_stack()[:-2], *traceback.extract_tb(error.__traceback__)]
    stack = "\n".join(f'  File "{call.filename}", line {call.lineno}, in {call.name}' for call in calls)
    event = "a log call failed, so its line was dropped"
    log_setup.write({"level": "error", "event": event, "error": type(error).__name__, "stack": stack})


def _is_from_signal_handler(error: Exception) -> bool:
    """Return whether the traceback passes through one of the installed signal handlers."""
    handlers = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    return any(frame.f_code in handlers for frame, _line in traceback.walk_tb(error.__traceback__))
