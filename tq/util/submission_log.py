"""Logging for code that runs during a submission.

A log handler may submit a task, for example to mail an error. If that submission logged a record too, the handler would
submit again, without end. The records of a handler's own submissions therefore go to standard error instead.

A flag around tq's log calls would not be enough. A ``QueueListener`` calls its handlers later in another thread, and
Django logs the errors of tq's commit hooks itself.
"""

import inspect
import logging
import sys
import threading
from contextlib import suppress
from traceback import walk_stack
from typing import Any, Final

from tq.util.running_task import unrecorded_logging

HANDLER_WAIT_S: Final = 0.1

_HANDLER_CALLERS: Final = ("Logger.callHandlers", "QueueListener.handle", "Handler.handle")
_THREADS: Final[dict[str, threading.Thread]] = {}  # The latest thread of `warn_from_io_loop`, by format string.


class UnrecordedLogger(logging.LoggerAdapter[logging.Logger]):
    """Keeps the submissions of a logger's handlers out of the running task's step history."""

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        with unrecorded_logging():
            self.logger.log(level, msg, *args, stacklevel=2, **kwargs)


def get_submission_logger(name: str) -> UnrecordedLogger:
    """Return the logger ``name`` for lines that a replay may not repeat, such as a warning that appears only once."""
    return UnrecordedLogger(get_recorded_logger(name))


def get_recorded_logger(name: str) -> logging.Logger:
    """Return the logger ``name``, which then passes no record to the handlers from inside a handler.

    A durable task records the submissions of its handlers, so use it only for lines that every replay repeats.
    """
    logger = logging.getLogger(name)
    logger.addFilter(_divert_nested_record)
    return logger


def is_in_log_handler() -> bool:
    """Return whether a log handler is among the callers. This walks the stack, so keep it off hot paths."""
    return any(
        frame.f_code.co_qualname in _HANDLER_CALLERS and frame.f_globals["__name__"] in ("logging", "logging.handlers")
        for frame, _line in walk_stack(inspect.currentframe())
    )


def warn_from_io_loop(logger: logging.Logger | UnrecordedLogger, message: str, *args: object) -> None:
    """Log a warning from the thread or event loop that serves a connection.

    The handlers run in a new thread, because one may need that connection, or be locked by a caller that needs it.
    """
    if not logger.isEnabledFor(logging.WARNING):
        return
    previous = _THREADS.get(message)
    # A handler that is still busy with this warning may have caused it again, with a client of its own.
    if previous is None or not previous.is_alive():
        thread = threading.Thread(target=lambda: logger.warning(message, *args), name="tq-log", daemon=True)
        _THREADS[message] = thread
        with suppress(RuntimeError):  # No thread can start while the interpreter is exiting.
            thread.start()
            thread.join(HANDLER_WAIT_S)  # With ordinary handlers, this keeps the log in order.
            return
    _write_to_stderr(logging.makeLogRecord({"msg": message, "args": args}))


def _divert_nested_record(record: logging.LogRecord) -> bool:
    if is_nested := is_in_log_handler():
        _write_to_stderr(record)
    return not is_nested


def _write_to_stderr(record: logging.LogRecord) -> None:
    logging.StreamHandler(sys.__stderr__).handle(record)  # `sys.stderr` may be redirected to a logger.
