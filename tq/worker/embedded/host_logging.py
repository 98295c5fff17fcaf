"""Sends the worker's log to the host's ``logging`` configuration, and captures tasks' lines for their errors."""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Callable
from functools import partialmethod
from logging.handlers import BufferingHandler
from typing import Any, Final

from tq.attempt.logger import LOGGER_NAME, is_summarized
from tq.observability.log_format import FORMATTED, escape_entry, safe_repr
from tq.util.interrupt_safe import new_lock
from tq.util.redact import mask_secrets
from tq.worker.context import CURRENT, AttemptContext
from tq.worker.log import capture_line

_latest: Final = threading.local()  # Its `record` keeps a line that several handlers write from being captured twice.
_attaching: Final = new_lock()


class HostLogger:
    """The part of a structlog logger that the worker uses. A traceback appears below its line."""

    def _write(self, level: int, event: str, /, *, exc_info: Any = None, exception: str = "", **fields: Any) -> None:
        logger = logging.getLogger(LOGGER_NAME)
        level = logging.DEBUG if is_summarized(event, fields) else level
        if logger.isEnabledFor(level):
            details = "".join(f" {name}={safe_repr(value)}" for name, value in fields.items())
            below = f"\n{exception.rstrip()}" if exception else ""
            # The event is part of the template, because error trackers group records by it.
            template = f"tq: {event.replace('%', '%%')}%s"
            logger.log(level, template, mask_secrets(escape_entry(details + below)), exc_info=exc_info)

    debug = partialmethod(_write, logging.DEBUG)
    info = partialmethod(_write, logging.INFO)
    warning = partialmethod(_write, logging.WARNING)
    error = partialmethod(_write, logging.ERROR)
    exception = partialmethod(_write, logging.ERROR, exc_info=True)


class StoredLines:
    """The hook of ``stored_lines.py``, which returns the line to store. Only apps with a stored log set it."""

    choose: Callable[[AttemptContext, logging.Handler, logging.LogRecord], str | None] | None = None


class _Capture:
    """A handler's last filter. It sees a line only as that handler writes it, after any redaction."""

    def __init__(self, handler: logging.Handler) -> None:
        self._handler = handler
        buffers = [each.buffer.copy() for each in list_handlers() if isinstance(each, BufferingHandler)]
        self._seen = weakref.WeakValueDictionary(
            {id(record): record for buffer in buffers for record in buffer if isinstance(record, logging.LogRecord)}
        )

    def filter(self, record: logging.LogRecord) -> bool:
        try:
            context = CURRENT.get(None)
            if context is not None and self._handler.filters[-1:] == [self] and not self._is_flushed(record):
                self._capture(context, record)
            self._seen[id(record)] = record
        except Exception:  # noqa: BLE001 - the handler is about to meet the same error, and reports it
            return True
        return True

    def _is_flushed(self, record: logging.LogRecord) -> bool:
        """Return whether a buffer has delivered the record, which another task or a web request may have logged."""
        if id(record) in self._seen or record.levelno < self._handler.level:
            return True
        return self._handler not in (handlers_of(record.name) or [self._handler])

    def _capture(self, context: AttemptContext, record: logging.LogRecord) -> None:
        if getattr(_latest, "record", None) == weakref.ref(record):
            return
        if (choose := StoredLines.choose) and (log := context.log_capture) and log.is_stored:
            line = choose(context, self._handler, record)
        else:
            line = self._handler.format(record) if isinstance(self._handler, logging.StreamHandler) else None
        if line is not None:
            _latest.record = weakref.ref(record)
            capture_line({FORMATTED: line, "event": _message_of(record), "exc_info": record.exc_info})


def _message_of(record: logging.LogRecord) -> object:
    try:
        return record.msg.get("event", "") if isinstance(record.msg, dict) else record.getMessage()
    except KeyError, TypeError, ValueError:  # The host's formatter has its own way to insert the arguments.
        return ""


def capture_task_lines() -> None:
    """Attach to the host's console and file handlers. Call this again to cover those that it has added since.

    Stored logs also need the other handlers.
    """
    kind = logging.StreamHandler if StoredLines.choose is None else logging.Handler
    with _attaching:
        for handler in list_handlers():
            if isinstance(handler, kind) and not (handler.filters and isinstance(handler.filters[-1], _Capture)):
                _detach(handler)
                handler.addFilter(_Capture(handler))


def stop_capturing() -> None:
    with _attaching:
        StoredLines.choose = None
        for handler in list_handlers():
            _detach(handler)


def has_own_filters(handler: logging.Handler) -> bool:
    """Return whether the host has added a filter to a handler."""
    return any(not isinstance(each, _Capture) for each in handler.filters)


def _detach(handler: logging.Handler) -> None:
    for capture in [each for each in handler.filters if isinstance(each, _Capture)]:
        handler.removeFilter(capture)


def list_handlers() -> list[logging.Handler]:
    """Return the handlers of all loggers, except those that discard every record."""
    loggers = [logging.root, *logging.root.manager.loggerDict.copy().values()]
    handlers = [logging.lastResort, *[handler for logger in loggers for handler in getattr(logger, "handlers", ())]]
    return [
        each for each in handlers if isinstance(each, logging.Handler) and not isinstance(each, logging.NullHandler)
    ]


def handlers_of(name: str) -> list[logging.Handler]:
    """Return the handlers to which a logger passes its records."""
    logger = logging.root if name == logging.root.name else logging.root.manager.loggerDict.get(name)
    handlers: list[logging.Handler] = []
    while isinstance(logger, logging.Logger):
        handlers += [handler for handler in logger.handlers if not isinstance(handler, logging.NullHandler)]
        logger = logger.parent if logger.propagate else None
    return handlers
