"""Chooses the form in which an embedded worker stores a record of a task with ``store_log=True``.

As under ``tq worker``, the console decides if the record's logger has one, and no visible redaction is bypassed. The
host's handlers are not wrapped here, so a record is seen only by the last filter of each (``host_logging.py``).
"""

from __future__ import annotations

import inspect
import json
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from datetime import date
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from typing import Final, NamedTuple
from weakref import WeakSet

from tq.observability.log_format import error_of, safe_repr, safe_str
from tq.runtime.log_listeners import find_running_listeners
from tq.worker import stored_log
from tq.worker.context import AttemptContext
from tq.worker.embedded.host_logging import StoredLines, capture_task_lines, handlers_of, has_own_filters, list_handlers
from tq.worker.handlers import LoadedApp

STRUCTLOG_REASON: Final = (
    "its module uses structlog, which is configured to bypass `logging`. To store those lines, call "
    "`structlog.configure(logger_factory=structlog.stdlib.LoggerFactory())`"
)
HIDDEN_REASON: Final = (
    "its {} passes the lines to code that may redact them later. Move any filters to that handler and start its "
    "listener in this process, or add a console handler"
)
FILTERED_REASON: Final = (
    "the formatter of a {} hides a part of a line, and that handler's filters may hide more. Redact the line in the "
    "console handler too"
)
LATE_REASON: Final = (
    "a {} was added to the logger {!r} during the run, so its lines may be missing. Configure `logging` before the "
    "worker starts"
)
VALUES_COMPARED_MAX: Final = 1_000
_METADATA: Final = ("level", "logger", "timestamp", "exc_info")

_listeners: Final[WeakSet[QueueListener]] = WeakSet()


class _Route(NamedTuple):
    """The way from one of a logger's handlers to the handler that writes its records, which is often the same one.

    ``is_visible`` is False if code that tq cannot run may still change or drop a record.
    """

    entry: logging.Handler
    writer: logging.Handler
    level: int
    is_visible: bool

    def format(self, record: logging.LogRecord) -> str:
        record = copy(record)  # A formatter caches its traceback in the record, where the next one would find it.
        if isinstance(self.entry, QueueHandler):
            record = self.entry.prepare(record)
        return self.writer.format(record)


@contextmanager
def capturing_stored_lines(loaded: LoadedApp) -> Iterator[None]:
    """Attach to all of the host's handlers before each run of a task with a stored log."""

    @contextmanager
    def attach(context: AttemptContext) -> Iterator[None]:
        attached = list_handlers()
        capture_task_lines()
        _find_listeners()
        definition = loaded.app.definitions.get(context.type)
        if definition is not None and _prints_with_structlog(definition.function):
            _warn(context, STRUCTLOG_REASON)
        yield
        if list_handlers() != attached:
            _warn_about_late_handlers(context, attached)

    StoredLines.choose = _choose_line
    stored_log.around_run.append(attach)
    try:
        yield
    finally:
        stored_log.around_run.remove(attach)


def _warn_about_late_handlers(context: AttemptContext, attached: list[logging.Handler]) -> None:
    for name in [logging.root.name, *logging.root.manager.loggerDict.copy()]:
        preferred = _prefer([route for entry in handlers_of(name) for route in _routes_of(entry)], logging.CRITICAL)
        if preferred and not any(route.entry in attached for route in preferred):
            _warn(context, LATE_REASON.format(type(preferred[0].entry).__name__, name))
            return


def _prefer(routes: list[_Route], level: int) -> list[_Route]:
    """Return the routes that decide whether a record with this level is stored."""
    accepting = [route for route in routes if level >= route.level]
    return (
        [route for route in routes if _is_console(route.writer)]
        or [route for route in accepting if isinstance(route.writer, logging.StreamHandler)]
        or accepting
    )


def _choose_line(context: AttemptContext, handler: logging.Handler, record: logging.LogRecord) -> str | None:
    """Return the text to store for a record that has passed a handler's filters, or None if that handler adds none."""
    routes = [route for entry in handlers_of(record.name) or [handler] for route in _routes_of(entry)]
    preferred = _prefer(routes, record.levelno)
    own = [route for route in preferred if route.entry is handler and record.levelno >= route.level]
    if own and not any(route.is_visible for route in preferred):
        _warn(context, HIDDEN_REASON.format(type(handler).__name__))
    chosen = next((route for route in own if route.is_visible), None)
    if chosen is None:
        return None
    others = [route for route in routes if route is not chosen and record.levelno >= route.level]
    return _redact(context, chosen.format(record), record, others)


def _redact(context: AttemptContext, text: str, record: logging.LogRecord, others: list[_Route]) -> str | None:
    """Return ``text``, unless another handler's formatter shows less of the record."""
    for route in others:
        if type(route.writer.formatter) in (type(None), logging.Formatter):
            continue
        try:
            redacted = route.format(record)
        except Exception:  # noqa: BLE001, S112 - the formatter may need attributes that its handler's filters add
            continue
        values = _list_logged_values(record, redacted)
        if _find_shown_values(redacted, values) < _find_shown_values(text, values):
            if not isinstance(record.msg, dict) and not _shows(text, record.getMessage()):
                break  # Both have changed the message, so the other text may have the part that this one hides.
            if route.is_visible and not has_own_filters(route.entry):
                return redacted
            _warn(context, FILTERED_REASON.format(type(route.writer).__name__))
            return None
    return text


def _find_shown_values(text: str, values: list[object]) -> set[int]:
    """Return the positions of the values that a text contains, either literally or quoted."""
    return {position for position, value in enumerate(values) if _shows(text, value)}


def _shows(text: str, value: object) -> bool:
    return any(
        form in text
        for plain in (safe_str(value), safe_repr(value))
        for form in (plain, json.dumps(plain)[1:-1], json.dumps(plain, ensure_ascii=False)[1:-1])
    )


def _list_logged_values(record: logging.LogRecord, other_text: str) -> list[object]:
    """Return a record's error and its message. Formatters take a dictionary apart, so its values count separately.

    A dictionary's error counts only if ``other_text`` has its traceback, which structlog's JSON renderer omits.
    """
    fields = record.msg if isinstance(record.msg, dict) else {"event": record.getMessage()}
    error = error_of({"exc_info": record.exc_info}) or error_of(fields)
    is_omitted = isinstance(record.msg, dict) and f"{type(error).__name__}:" not in other_text
    values: list[object] = [] if is_omitted else [error]
    values += [value for name, value in fields.items() if name not in _METADATA]
    leaves: list[object] = []
    for value in values:
        if isinstance(value, dict | list | tuple) and len(values) + len(value) <= VALUES_COMPARED_MAX:
            values.extend(value.values() if isinstance(value, dict) else value)
        elif not isinstance(value, bool | date | None):  # Each format spells these differently.
            leaves.append(value)
    return leaves


def _routes_of(entry: logging.Handler) -> list[_Route]:
    if isinstance(entry, QueueHandler):
        targets = [
            (target, max(entry.level, target.level) if listener.respect_handler_level else entry.level)
            for listener in list(_listeners)
            if listener.queue is entry.queue and type(listener).prepare is QueueListener.prepare
            for target in listener.handlers
        ]
    elif isinstance(entry, MemoryHandler):
        targets = [] if entry.target is None else [(entry.target, entry.level)]
    else:
        return [_Route(entry, entry, entry.level, not _forwards(entry))]
    # A target's filters may have state, so they cannot be run a second time.
    routes = [_Route(entry, each, level, not (has_own_filters(each) or _forwards(each))) for each, level in targets]
    return routes or [_Route(entry, entry, entry.level, is_visible=False)]


def _forwards(handler: logging.Handler) -> bool:
    """Return whether a handler passes records on. loguru's documentation names its bridge ``InterceptHandler``."""
    is_loguru = any(kind.__name__ == "InterceptHandler" for kind in type(handler).__mro__)
    return is_loguru or isinstance(handler, QueueHandler | MemoryHandler)


def _is_console(handler: logging.Handler) -> bool:
    """Return whether a stream handler, or a handler of the ``rich`` library, writes to standard output or error."""
    stream = getattr(handler, "stream", None) or getattr(getattr(handler, "console", None), "file", None)
    return stream is not None and stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)


def _find_listeners() -> None:
    queues = {id(handler.queue) for handler in list_handlers() if isinstance(handler, QueueHandler)}
    if queues - {id(listener.queue) for listener in list(_listeners)}:
        _listeners.update(find_running_listeners())


def _prints_with_structlog(function: object) -> bool:
    """Return whether a function's module has a structlog logger whose lines do not pass through ``logging``."""
    structlog = sys.modules.get("structlog")
    if structlog is None:
        return False
    printers = (structlog.PrintLoggerFactory, structlog.WriteLoggerFactory, structlog.BytesLoggerFactory)
    if not isinstance(structlog.get_config()["logger_factory"], printers):
        return False
    names = getattr(inspect.unwrap(function), "__globals__", {})  # type: ignore[arg-type]
    return type(structlog.get_logger()) in map(type, list(names.values()))


def _warn(context: AttemptContext, reason: str) -> None:
    assert isinstance(context.log_capture, stored_log.StoredLog)
    context.log_capture.warn(reason)
