"""Chooses the form in which a record is stored, so that the stored line bypasses none of the application's redaction.

A *console handler* writes to standard output or error. If the record's logger has one, only console handlers decide
whether the record is stored. Otherwise, file and stream handlers take precedence over the rest. If another handler
shows less of the record, its line is stored instead. A line whose final form tq cannot see is never stored.

Formatters run a second time here. Filters do not, because they may have state: ``capture.py`` notes their results.
"""

import io
import json
import logging
import sys
from collections.abc import Callable, Iterable
from copy import copy
from datetime import date
from functools import partial
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from typing import Any, Final, NamedTuple
from weakref import WeakSet, ref

import attrs

from tq.observability.log_format import (
    FORMATTED,
    RECORD_ATTRIBUTES,
    RECORD_FIELDS,
    Line,
    Values,
    error_of,
    safe_repr,
    safe_str,
    values_of,
)
from tq.runtime.log_listeners import find_running_listeners
from tq.util.shell_quote import COLOUR

HIDDEN_REASON: Final = (
    "its {} passes the lines to code that may redact them later. Move any filters to that handler and start its "
    "listener in this process, or add a console handler that overrides neither `emit` nor `filter`"
)
FILTERED_REASON: Final = (
    "the formatter of a {} hides a part of a line, and that handler's filters may hide more. Redact the line in the "
    "console handler too"
)
VALUES_COMPARED_MAX: Final = 1_000
LISTENER_SEARCHES: Final = 16  # A search reads all threads' stacks, so after this many it becomes rare.
_METADATA: Final = ("level", "logger", "timestamp", "exc_info")


class HiddenLine(Exception):
    """The application may redact a line where tq cannot see it. The message says how to change that."""


class WorkerFormatter(logging.Formatter):
    """The base class of tq's own format. A line in that format is stored in a shorter form, without the task's ID."""


@attrs.define(eq=False)
class LogCall:
    """What the application's handlers have done with one record.

    Attributes:
        record: A weak reference, because a call that a logger's filter has ended stays behind.
        stamp: The record's time and line number, which identify the copies that filters may return.
        loggers: The record's logger, and the ancestors to which it propagates.
        handlers: Their handlers, except those that discard every record.
        last_logger: The last of ``loggers`` that has any handler.
        logged: A copy of the record from before any handler changed it.
        accepted: A copy of the record for each handler whose level and filters it has passed.
        emitted: The record itself, for each of those handlers whose own ``emit`` method may still change it.
        is_admitted: The rate limit's decision, once it has counted the line.
        interruption: An exception from a signal handler, which a log handler may have swallowed.
        store: Receives the line in place of the current attempt.
    """

    record: ref[logging.LogRecord]
    stamp: tuple[float, int]
    loggers: list[logging.Logger]
    handlers: list[logging.Handler]
    last_logger: logging.Logger | None
    logged: logging.LogRecord | None = None
    accepted: dict[logging.Handler, logging.LogRecord] = attrs.Factory(dict)
    emitted: dict[logging.Handler, logging.LogRecord] = attrs.Factory(dict)
    is_admitted: bool | None = None
    interruption: Exception | None = None
    store: Callable[[Values], None] | None = None

    def accept(self, handler: logging.Handler, record: logging.LogRecord) -> None:
        self.accepted[handler] = snapshot = copy(record)  # The next handler's filters may change the record.
        self.logged = self.logged or snapshot
        if getattr(handler.emit, "__module__", None) not in ("logging", "logging.handlers"):
            self.emitted[handler] = record

    def apply_emitted(self) -> None:
        """Add the changes that the handlers' own ``emit`` methods have made to their records."""
        for handler, record in self.emitted.items():
            changed = copy(record)
            if record.exc_info:  # Another handler's formatter may have cached its own text since.
                changed.exc_text = self.accepted[handler].exc_text
            self.accepted[handler] = changed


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


class _Written(NamedTuple):
    """A record as one handler received it, and that handler's text, which is None for tq's own format."""

    record: logging.LogRecord
    text: str | None


def choose_line(call: LogCall) -> Values | None:
    """Return the values to store, or None if the application has dropped the record. Raises ``HiddenLine``."""
    written = _find_written(call)
    if written is None:
        return None
    record, text = written
    if text is None:
        return values_of(record)
    return {FORMATTED: text, "event": _message_of(record), "exc_info": record.exc_info}


def choose_console_line(call: LogCall, record: logging.LogRecord) -> tuple[Values, Values | None]:
    """Return the values that tq's console writes for a logger without a console handler, and those to store.

    ``record`` has passed all handlers. Raises ``HiddenLine``, or whatever formatting its message raises.
    """
    values = values_of(record)
    if not call.handlers:
        return values, values
    # The attributes that a handler's filter adds are meant for that handler's format.
    added = vars(record).keys() - vars(call.logged or record).keys()
    values = {name: value for name, value in values.items() if name not in added}
    written = _find_written(call)
    if written is None or written.text is None:
        return values, None if written is None else values
    routes = _list_routes(call)
    if not (has_own_filters(call.loggers[0]) or any(map(_may_redact, routes))):
        return values, values
    text = written.text
    if not all(map(partial(_shows, text), _list_values(record, written.record, text, ignored=added))):
        values = {"level": values["level"], "logger": values["logger"], "event": COLOUR.sub("", text)}
    # The application's redaction has never been applied to a field that its formats omit.
    return values, {name: value for name, value in values.items() if name in RECORD_FIELDS or _shows(text, value)}


def has_console(call: LogCall) -> bool:
    return any(map(is_console, [route.writer for route in _list_routes(call)]))


def is_behind_queue(call: LogCall, handler: logging.Handler) -> bool:
    return handler in [route.writer for route in _list_routes(call) if route.writer is not route.entry]


def is_console(handler: logging.Handler) -> bool:
    """Return whether a stream handler, or a handler of the ``rich`` library, writes to standard output or error."""
    stream = getattr(handler, "stream", None) or getattr(getattr(handler, "console", None), "file", None)
    if stream is None or isinstance(stream, io.StringIO):  # `redirect_stdout` makes a buffer the standard output.
        return False
    return stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)


def has_own_filters(owner: logging.Filterer) -> bool:
    """Return whether the application has given a logger or a handler a filter that is not tq's."""
    return bool([each for each in owner.filters if not str(getattr(each, "__module__", "")).startswith("tq.")])


def _find_written(call: LogCall) -> _Written | None:
    if call.logged is None:
        return None
    call.apply_emitted()
    routes = _list_routes(call)
    reached = [route for route in routes if call.logged.levelno >= route.level]
    consoles = [route for route in routes if is_console(route.writer)]
    preferred = consoles or [route for route in reached if isinstance(route.writer, logging.StreamHandler)] or reached
    accepted = [route for route in reached if route.entry in call.accepted]
    own = [route for route in preferred if route in accepted]
    visible = [route for route in own if route.is_visible]
    hidden = [route for route in (own if consoles else accepted) if not route.is_visible]
    if hidden and not (consoles and visible):
        raise HiddenLine(HIDDEN_REASON.format(type(hidden[0].entry).__name__))
    if not visible:
        return None
    chosen = visible[-1]  # It has the changes of the earlier handlers' filters too.
    record = call.accepted[chosen.entry]
    written = _Written(record, None if isinstance(chosen.entry.formatter, WorkerFormatter) else chosen.format(record))
    return _redact(call, written, [route for route in reversed(reached) if route is not chosen and _may_redact(route)])


def _redact(call: LogCall, written: _Written, others: list[_Route]) -> _Written:
    """Return ``written``, unless another handler shows less of the record."""
    logged = call.logged
    assert logged is not None
    for route in others:
        record = call.accepted.get(route.entry, logged)
        try:
            redacted = route.format(record)
        except Exception:  # noqa: BLE001, S112 - the formatter may need attributes that its handler's filters add
            continue
        text = _join_values(written.record) if written.text is None else written.text
        # structlog's JSON renderer omits tracebacks, which is not a redaction of one that another handler shows.
        values = _list_values(logged, record, redacted, may_omit_error=isinstance(logged.msg, dict))
        if _find_shown_values(redacted, values) < _find_shown_values(text, values):
            if not isinstance(logged.msg, dict | Line) and not _shows(text, logged.getMessage()):
                break  # Both have changed the message, so the other text may have the part that this one hides.
            if route.is_visible and route.entry in call.accepted:
                return _Written(record, redacted)
            raise HiddenLine(FILTERED_REASON.format(type(route.writer).__name__))
    return written


def _may_redact(route: _Route) -> bool:
    entry = route.entry
    if isinstance(entry, QueueHandler) and (type(entry).prepare is not QueueHandler.prepare or _has_own_format(entry)):
        return True
    return has_own_filters(entry) or _has_own_format(route.writer)


def _has_own_format(handler: logging.Handler) -> bool:
    is_plain = handler.formatter is None or type(handler.formatter) is logging.Formatter
    return not is_plain or type(handler).format is not logging.Handler.format


# ---- the values that a text shows --------------------------------------------------------------------


def _find_shown_values(text: str, values: list[object]) -> set[int]:
    return {position for position, value in enumerate(values) if _shows(text, value)}


def _shows(text: str, value: object) -> bool:
    """Return whether a text contains a value, either literally or quoted."""
    for plain in (safe_str(value), safe_repr(value)):
        if plain in text or json.dumps(plain)[1:-1] in text or json.dumps(plain, ensure_ascii=False)[1:-1] in text:
            return True
    return False


def _list_values(
    record: logging.LogRecord,
    other: logging.LogRecord,
    other_text: str,
    *,
    may_omit_error: bool = False,
    ignored: Iterable[str] = (),
) -> list[object]:
    """Return the values of ``record`` that ``other_text``, a handler's text for ``other``, shows unless it redacts.

    Formats omit ``extra`` fields on purpose, so a field counts only if the text names it or a filter has changed it.
    """
    fields = _fields_of(record)
    error = error_of({"exc_info": record.exc_info}) or error_of(fields)
    values: list[object] = [] if may_omit_error and f"{type(error).__name__}:" not in other_text else [error]
    values += [value for name, value in fields.items() if name not in _METADATA]
    values += [
        value
        for name, value in _extra_of(record).items()
        if name not in ignored and (name in other_text or vars(other).get(name) is not value)
    ]
    return _flatten(values)


def _join_values(record: logging.LogRecord) -> str:
    """Return a text that shows the same values as tq's own format."""
    values = values_of(record)
    return " ".join(map(safe_str, _flatten([_fields_of(record), _extra_of(record), values, error_of(values)])))


def _fields_of(record: logging.LogRecord) -> Values:
    """Return a record's message. Formatters take a dictionary apart, so its values count separately."""
    if isinstance(record.msg, Line):
        return record.msg.values
    return record.msg if isinstance(record.msg, dict) else {"event": record.getMessage()}


def _extra_of(record: logging.LogRecord) -> Values:
    attributes = vars(record).items()
    return {name: value for name, value in attributes if name not in RECORD_ATTRIBUTES and str(name)[:1] != "_"}


def _flatten(values: list[Any]) -> list[object]:
    leaves: list[object] = []
    for value in values:
        if isinstance(value, dict | list | tuple) and len(values) + len(value) <= VALUES_COMPARED_MAX:
            values.extend(value.values() if isinstance(value, dict) else value)
        elif not isinstance(value, bool | date | None):  # Each format spells these differently.
            leaves.append(value)
    return leaves


def _message_of(record: logging.LogRecord) -> object:
    try:
        return record.msg.get("event", "") if isinstance(record.msg, dict) else record.getMessage()
    except KeyError, TypeError, ValueError:  # The application's formatter has its own way to insert the arguments.
        return ""


# ---- handlers that pass records on -------------------------------------------------------------------


def _list_routes(call: LogCall) -> list[_Route]:
    return [route for entry in call.handlers for route in _routes_of(entry)]


def _routes_of(entry: logging.Handler) -> list[_Route]:
    if isinstance(entry, QueueHandler):
        targets = [
            (target, max(entry.level, target.level) if listener.respect_handler_level else entry.level)
            for listener in _Listeners.of(entry)
            if type(listener).prepare is QueueListener.prepare
            for target in listener.handlers
        ]
    elif isinstance(entry, MemoryHandler):
        targets = [] if entry.target is None else [(entry.target, entry.level)]
    else:
        return [_Route(entry, entry, entry.level, not _hides_output(entry))]
    routes = [_Route(entry, to, level, not (has_own_filters(to) or _hides_output(to))) for to, level in targets]
    return routes or [_Route(entry, entry, entry.level, is_visible=False)]


def _hides_output(handler: logging.Handler) -> bool:
    """Return whether a handler passes records on, or may change or drop them in a way that tq cannot see."""
    kind = type(handler)
    if kind.filter is not logging.Filterer.filter:  # It continues after tq's last filter has run.
        return True
    if issubclass(kind, logging.StreamHandler):
        return kind.emit is not logging.StreamHandler.emit and is_console(handler)
    is_loguru = "InterceptHandler" in [base.__name__ for base in kind.__mro__]  # Its documentation uses this name.
    return is_loguru or issubclass(kind, QueueHandler | MemoryHandler)


class _Listeners:
    found: Final[WeakSet[QueueListener]] = WeakSet()
    misses = 0

    @classmethod
    def of(cls, handler: QueueHandler) -> list[QueueListener]:
        if not [listener for listener in list(cls.found) if listener.queue is handler.queue]:
            cls.misses += 1
            if cls.misses <= LISTENER_SEARCHES or cls.misses % LISTENER_SEARCHES**2 == 0:
                cls.found.update(find_running_listeners())
        listeners = [listener for listener in list(cls.found) if listener.queue is handler.queue]
        if listeners:
            cls.misses = 0
        return listeners
