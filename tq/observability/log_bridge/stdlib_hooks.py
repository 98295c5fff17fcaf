"""Hooks in the ``logging`` module that route an application's records to the worker's log and capture them for task
errors.

Every record passes ``Logger.callHandlers``. The hook there wraps ``emit`` and ``format`` of each handler, which a
record reaches only after the handler's level and filters have accepted it.

- A *console handler* writes to standard output or error. The application's console handlers decide what the worker's
  log shows, and only the first one that accepts a record writes it.
- A console handler without a format of its own gets tq's. In a JSON log, so does one whose lines are not JSON.
- If a logger has no console handler, tq writes its records to the worker's log.
- Other handlers get every record that they would get outside a worker.
- A record is kept for the attempt's error only if the application wrote it, and in the form that it wrote. When that
  cannot be observed, the record is not kept.
- ``dictConfig`` and ``fileConfig`` disable all existing loggers by default, which often silences the application's own
  modules by accident. In a worker those loggers stay enabled.
"""

from __future__ import annotations

import inspect
import logging
import logging.config
import logging.handlers
import threading
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from functools import cache, partial, wraps
from typing import Any, Final
from weakref import WeakSet

import attrs

from tq.observability import log_setup
from tq.observability.log_bridge.failure_guard import never_raising
from tq.observability.log_bridge.hook_base import WorkerCallbacks, is_standard_stream
from tq.observability.log_format import (
    FORMATTED,
    RECORD_ATTRIBUTES,
    RECORD_FIELDS,
    Coloured,
    Line,
    Values,
    error_of,
    escape_entry,
    has_escape,
    parse_json_line,
    rename_clashing_keys,
    safe_str,
    values_of,
)
from tq.runtime.log_formats import format_of
from tq.util.redact import mask_secrets
from tq.util.shell_quote import COLOUR, escape_json_controls

DEFAULT_FORMATS: Final = (logging.BASIC_FORMAT, "%(message)s")

_queue_listeners: Final[WeakSet[logging.handlers.QueueListener]] = WeakSet()
_loggers_excluded_from_errors: Final[WeakSet[logging.Logger]] = WeakSet()
"""Loggers that the application explicitly asked to disable. Their records are written, but not kept."""


@attrs.define
class _AcceptedRecord:
    """A log record that has passed one handler's level and filters, with the text that the handler made of it."""

    handler: logging.Handler
    record: logging.LogRecord
    text: str | None = None
    tq_format_values: Values | None = None  # The values of the line, if it was written in tq's own format.

    def shows(self, name: str, value: object) -> bool:
        text, formatter = self.text or "", self.handler.formatter
        template = "" if formatter is None else format_of(formatter) or ""
        return (name in text or name in template) and safe_str(value) in text


@attrs.define
class _LogCall:
    """The state of one log call while ``logging`` passes the record to each of the logger's handlers.

    Attributes:
        console: The record as the first handler for standard output or error accepted it, if one did.
        non_console: The record as each other handler, such as a file handler, accepted it.
        emitting: The entry of the handler whose ``emit`` is running now.
    """

    record: logging.LogRecord
    handlers: list[logging.Handler]
    console: _AcceptedRecord | None = None
    non_console: list[_AcceptedRecord] = attrs.field(factory=list)
    emitting: _AcceptedRecord | None = None


class _Thread(threading.local):
    log_call: _LogCall | None = None


_thread: Final = _Thread()


def install() -> None:
    """Install tq's hooks in the ``logging`` module, so that the application's log records reach the worker's log.

    ``logging.lastResort`` prints the records that have no handler. The hooks write those records themselves, so a
    filter keeps that handler from printing them a second time.
    """
    assert logging.lastResort is not None, "log_setup.configure must be called first"
    logging.lastResort.addFilter(_is_not_current_log_call)
    _patch()


def _is_not_current_log_call(record: logging.LogRecord) -> bool:
    """Return False for the record that tq's logging hooks are currently handling in this thread.

    This is a filter for ``logging.lastResort``, which writes records that have no handler. tq writes those records
    itself, so they would otherwise appear twice.
    """
    return _thread.log_call is None or _thread.log_call.record is not record


@cache
def _patch() -> None:
    """Replace the functions of ``logging`` that tq hooks with their wrappers. The cache makes this happen only once."""
    for owner, name, hook in (
        (logging.Logger, "makeRecord", _wrap_make_record),
        (logging.Logger, "handle", never_raising),
        (logging.Logger, "callHandlers", _wrap_call_handlers),
        (logging.handlers.QueueListener, "start", _wrap_listener_start),
        (logging.config, "dictConfig", _wrap_configure),
        (logging.config, "fileConfig", _wrap_configure),
    ):
        original = getattr(owner, name)
        setattr(owner, name, wraps(original)(hook(original)))
    # Bridges such as loguru's find the call site by skipping the frames whose file is that of `logging`.
    for function in (logging.Logger.handle, logging.Logger.callHandlers, _emit):
        function.__code__ = function.__code__.replace(co_filename=logging.__file__)


def _wrap_make_record(make_record: Callable[..., logging.LogRecord]) -> Callable[..., Any]:
    """Rename keys of ``extra`` such as ``name`` and ``message``, for which ``logging`` raises KeyError."""

    def make(*args: Any, **kwargs: Any) -> logging.LogRecord:
        position = 9  # The position of `extra`, counting `self`.
        if len(args) > position and isinstance(args[position], Mapping):
            args = (*args[:position], rename_clashing_keys(args[position], RECORD_ATTRIBUTES), *args[position + 1 :])
        return make_record(*args, **kwargs)

    return make


# ---- one record ------------------------------------------------------------------------------------------


def _wrap_call_handlers(call_handlers: Callable[..., None]) -> Callable[..., Any]:
    """Wrap ``Logger.callHandlers``, so that tq sees what the application's handlers do with each log record."""

    def call(logger: logging.Logger, record: logging.LogRecord) -> None:
        loggers = list(_iter_with_ancestors(logger))
        handlers_including_null = [handler for ancestor in loggers for handler in ancestor.handlers]
        handlers = [handler for handler in handlers_including_null if not isinstance(handler, logging.NullHandler)]
        # An isolated logger has no real handler, and does not propagate to the root logger.
        is_isolated = not handlers and loggers[-1].parent is not None
        for handler in handlers:
            _wrap_handler(handler)
        original = copy(record) if handlers else record  # The copy reveals later whether a filter redacted the record.
        log_call, enclosing_call = _LogCall(record, handlers), _thread.log_call
        _thread.log_call = log_call
        try:
            call_handlers(logger, record)
        finally:
            _thread.log_call = enclosing_call
        # The logger has only NullHandlers and does not propagate, so the application wants it silent.
        if is_isolated and handlers_including_null:
            return
        values = _finish_log_call(log_call, record, original)
        if values is not None and not is_isolated and logger not in _loggers_excluded_from_errors:
            WorkerCallbacks.keep_for_error(_without_unwritten_fields(values, log_call, logger))

    return call


def _iter_with_ancestors(logger: logging.Logger) -> Iterator[logging.Logger]:
    """Yield the logger and the ancestors to which its records propagate."""
    current: logging.Logger | None = logger
    while current is not None:
        yield current
        current = current.parent if current.propagate else None


def _finish_log_call(log_call: _LogCall, record: logging.LogRecord, original: logging.LogRecord) -> Values | None:
    """Complete a log call after the application's handlers have run.

    If the logger has no handler for standard output or error (a *console handler*), the record is written to the
    worker's log here. ``original`` is a copy of the record from before any handler could redact it.

    Return the message and fields to attach to the task's error if the attempt fails. Return None if the application
    suppressed the record or may have redacted it in a way that tq cannot see.
    """
    redacted = _find_redacted_version(log_call, original)
    if log_call.console is not None:
        return _choose_console_values(log_call.console, original, redacted)
    # There is a console handler, but its level or filters rejected the record.
    if any(map(_is_console, log_call.handlers)):
        return None

    may_attach_to_error = _is_keepable(log_call)
    values = redacted or _try_values(record)
    if values is not None:  # Attributes that a handler's filter added are meant for that handler's format.
        values = {name: value for name, value in values.items() if name in vars(original) or name not in vars(record)}
    # Do not write the record if a handler may redact it later or forward it to the console.
    if not any(map(_may_forward_or_redact, log_call.handlers)):
        assert logging.lastResort is not None, "log_setup.configure must be called first"
        if values is None:
            logging.lastResort.handle(record)  # The message does not fit its arguments, which `logging` reports.
        elif WorkerCallbacks.passes_rate_limit(values):
            log_setup.write(values)
    return values if may_attach_to_error else None


def _find_redacted_version(log_call: _LogCall, original: logging.LogRecord) -> Values | None:
    """Return the record's message and fields as the application redacted them, or None if it did not.

    A handler's filters or formatter may hide secrets in a record. To detect that, what each file or other non-console
    handler wrote is compared with ``original``, the record as it was logged. If several handlers changed the record,
    the last one's version is returned.
    """
    if not log_call.non_console or (logged := _try_values(original)) is None:
        return None
    versions = [_as_written(accepted) for accepted in log_call.non_console]
    return next((version for version in reversed(versions) if version is not None and _differs(version, logged)), None)


def _choose_console_values(
    console: _AcceptedRecord, original: logging.LogRecord, redacted: Values | None
) -> Values | None:
    """Return the message and fields to attach to a failed task's error, for a record that went to a console handler.

    The result must not reveal anything that the application redacted, so it is None if tq cannot see what the handler
    finally wrote.

    Args:
        console: What the handler wrote. It has ``tq_format_values`` if tq formatted the line, and ``text`` if the
            handler's own formatter did.
        original: The record as it was logged.
        redacted: The version that another handler wrote after redacting the record, if any.
    """
    values = console.tq_format_values or _try_values(console.record)
    was_formatted = console.tq_format_values is not None or console.text is not None
    # A handler with its own `emit` method may change the text after formatting it.
    if values is None or not was_formatted or _has_own_emit(console.handler):
        return None
    # The console showed the record unchanged, but another handler redacted it.
    if redacted is not None and not _differs(_as_written(console) or values, _try_values(original) or values):
        return redacted
    # If the handler's own formatter produced the line, keep that complete text under the key FORMATTED.
    return console.tq_format_values or {**values, FORMATTED: console.text}


def _without_unwritten_fields(values: Values, log_call: _LogCall, logger: logging.Logger) -> Values:
    """Remove the ``extra`` fields that the application's formats omit, if it has code that may redact lines."""
    console = log_call.console
    if FORMATTED in values or isinstance(log_call.record.msg, Line) or (console and console.tq_format_values):
        return values
    written = [each for each in (console, *log_call.non_console) if each is not None and each.text is not None]
    if not written or not any(map(_may_redact, [logger, *(each.handler for each in written)])):
        return values
    return {
        name: value
        for name, value in values.items()
        if name in RECORD_FIELDS or any(each.shows(name, value) for each in written)
    }


def _may_redact(owner: logging.Filterer) -> bool:
    has_own_format = isinstance(owner, logging.Handler) and (
        type(owner.formatter) not in (type(None), logging.Formatter) or type(owner).format is not logging.Handler.format
    )
    return has_own_format or any(not type(each).__module__.startswith("tq.") for each in owner.filters)


def _is_keepable(log_call: _LogCall) -> bool:
    """Return whether a log record may be attached to a task's error, if its logger has no console handler.

    The error must not reveal more than the application's own logs do. If the logger has handlers, at least one must
    therefore write the record. None may forward it to other handlers that could redact it without tq seeing that.
    """
    if any(_may_redact_later(accepted.handler) for accepted in log_call.non_console):
        return False
    return not log_call.handlers or any(
        _will_be_written(accepted.handler, accepted.record) for accepted in log_call.non_console
    )


def _try_values(record: logging.LogRecord) -> Values | None:
    """Return the record's message and fields as a dictionary, or None if its message cannot be formatted."""
    try:
        return values_of(record)
    except Exception:  # noqa: BLE001 - the message does not fit its arguments, which the handler reports
        return None


def _as_written(accepted: _AcceptedRecord) -> Values | None:
    """Return the message and fields of a log record as one handler wrote them, or None if the message is malformed.

    If a custom formatter's output lacks one of the logged values, the formatter has probably redacted that value. Only
    the formatted text, the level and the logger are returned then, so that the value does not leak.
    """
    values, text = _try_values(accepted.record), accepted.text
    if values is None or text is None or type(accepted.handler.formatter) in (type(None), logging.Formatter):
        return values
    error = error_of(values)
    # The text must contain the message ("event") and any exception.
    expected_in_text = [values.get("event", ""), values.get("exception", ""), "" if error is None else error]
    is_structlog = isinstance(accepted.record.msg, dict)
    # A formatter may omit an extra field on purpose, so a field counts only if the text has its name. structlog's
    # renderers show all fields.
    expected_in_text += [
        value for name, value in values.items() if name not in RECORD_FIELDS and (is_structlog or name in text)
    ]
    if all(safe_str(value) in text for value in expected_in_text):
        return values
    return {"level": values["level"], "logger": values["logger"], "event": COLOUR.sub("", text)}


def _differs(written: Values, logged: Values) -> bool:
    """Return whether a handler changed or removed a logged value, which suggests that it redacted the value.

    Values are compared by identity or as strings, because an application's ``__eq__`` may raise.
    """
    return any(
        written.get(name) is not value
        and not (isinstance(written.get(name), str) and str(written[name]) == safe_str(value))
        for name, value in logged.items()
    )


# ---- wrapped handlers ------------------------------------------------------------------------------------


def _wrap_handler(handler: logging.Handler) -> None:
    """Wrap a handler's ``emit`` and ``format`` once, so that tq observes the records that pass its level and filters.

    Console handlers to which it forwards records, for example through a queue, are wrapped too.
    """
    # The `format` of a handler that is already wrapped is a `partial` of `_format`.
    if getattr(handler.format, "func", None) is not _format:
        handler.emit = partial(_emit, handler, handler.emit)  # type: ignore[method-assign]
        handler.format = partial(_format, handler, handler.format)  # type: ignore[method-assign]
    for target in _forwarding_targets(handler) or ():
        if _is_console(target):
            _wrap_handler(target)


def _emit(handler: logging.Handler, emit: Callable[[logging.LogRecord], None], record: logging.LogRecord) -> None:
    """Call a handler's original ``emit``, and note that the handler accepted the record of the current log call.

    Of the handlers that write to standard output or error, only the first writes the record, so that it appears in the
    worker's log once. The worker's log rate limit applies to that handler.
    """
    log_call = _thread.log_call
    # The record did not come straight from a logger. For example, another handler or a queue has forwarded it.
    if log_call is None or log_call.emitting is not None or handler not in log_call.handlers:
        emit(record)
        return
    is_console = _is_console(handler)
    if is_console and log_call.console is not None:
        return
    accepted = log_call.emitting = _AcceptedRecord(handler, record)
    try:
        if not is_console:
            log_call.non_console.append(accepted)
            emit(record)
            return
        log_call.console = accepted
        values = _try_values(record)
        if values is None or WorkerCallbacks.passes_rate_limit(values):
            emit(record)
        else:
            # The line exceeds the rate limit. Only format it, because a task's error can still include its text.
            handler.format(record)
    finally:
        accepted.record = copy(record)  # The next handler's filters may change it.
        log_call.emitting = None


def _format(handler: logging.Handler, format_: Callable[[logging.LogRecord], str], record: logging.LogRecord) -> str:
    """Replace a handler's ``format`` method, whose original is ``format_``.

    The original's text is saved in ``accepted``, so that tq can later tell whether the handler redacted the record.
    Text for a console handler has its control characters escaped and tq's secrets masked, and may get tq's format.
    """
    accepted = None if _thread.log_call is None else _thread.log_call.emitting
    is_direct = accepted is not None and accepted.handler is handler
    if accepted is None or not is_direct:  # The record was forwarded, so the text is noted in a throwaway entry.
        accepted = _AcceptedRecord(handler, record)
    if not _is_console(handler):
        text = accepted.text = format_(record)
        return text
    # tq's format can replace only that of a stream handler which got the record directly, not through a queue.
    can_use_tq_format = is_direct and isinstance(handler, logging.StreamHandler)
    replaces_default_format = can_use_tq_format and _has_default_format(handler)
    if not replaces_default_format:
        text = accepted.text = format_(record)
        if parse_json_line(text) is not None:
            return mask_secrets(escape_json_controls(text))
        needs_conversion_to_json = can_use_tq_format and log_setup.is_json()
        if not needs_conversion_to_json:
            return mask_secrets(escape_entry(text, keep_colours=_has_own_colours(record)))
    accepted.tq_format_values = _as_written(accepted) or values_of(record)
    return mask_secrets(log_setup.render_line(accepted.tq_format_values))


def _has_own_colours(record: logging.LogRecord) -> bool:
    """Return whether all colour codes in the formatted record come from the application's formatter or renderer.

    Such colours are safe to print, unlike escape sequences inside logged values. A ``Coloured`` or ``Line`` message has
    already been checked. Any other record qualifies if none of its values contains the escape character.
    """
    values = _try_values(record)
    return isinstance(record.msg, (Coloured, Line)) or (values is not None and not has_escape(values))


def _has_default_format(handler: logging.Handler) -> bool:
    """Return whether the application has left the handler's format at one of the defaults of ``logging``."""
    formatter = handler.formatter
    is_default = formatter is None or (type(formatter) is logging.Formatter and format_of(formatter) in DEFAULT_FORMATS)
    return is_default and type(handler).format is logging.Handler.format


# ---- kinds of handlers -----------------------------------------------------------------------------------


def _is_console(handler: logging.Handler) -> bool:
    """Return whether this is a console handler. A rich handler counts as one only in a text log."""
    if isinstance(handler, logging.StreamHandler):
        return is_standard_stream(handler.stream)
    return not log_setup.is_json() and _is_rich(handler)


def _is_rich(handler: logging.Handler) -> bool:
    """Return whether this is a handler of the ``rich`` library whose console is standard output or error."""
    return is_standard_stream(getattr(getattr(handler, "console", None), "file", None))


def _has_own_emit(handler: logging.Handler) -> bool:
    """Return whether a stream handler may change the text between formatting and writing it."""
    return isinstance(handler, logging.StreamHandler) and type(handler).emit is not logging.StreamHandler.emit


def _forwarding_targets(handler: logging.Handler) -> list[logging.Handler] | None:
    """Return the handlers to which ``handler`` forwards records later, or None if they are unknown.

    The list is empty for an ordinary handler, which writes records itself.
    """
    if isinstance(handler, logging.handlers.MemoryHandler):
        return [] if handler.target is None else [handler.target]
    if isinstance(handler, logging.handlers.QueueHandler):
        listeners = [listener for listener in list(_queue_listeners) if listener.queue is handler.queue]
        return [target for listener in listeners for target in listener.handlers] if listeners else None
    # Two more kinds of handler pass records on to code that tq cannot inspect. One is the bridge to loguru, which
    # loguru's documentation names InterceptHandler. The other is a rich handler in a JSON log, whose output is
    # converted later, like any printed text.
    is_loguru = any(kind.__name__ == "InterceptHandler" for kind in type(handler).__mro__)
    return None if is_loguru or (log_setup.is_json() and _is_rich(handler)) else []


def _may_redact_later(handler: logging.Handler) -> bool:
    """Return whether ``handler`` forwards records to handlers that may redact or drop them without tq seeing it.

    That is assumed if those handlers are unknown, or if one has filters, a custom formatter or a custom class.
    """
    targets = _forwarding_targets(handler)
    return targets is None or any(
        target.filters
        or type(target.formatter) not in (type(None), logging.Formatter)
        or type(target).__module__ not in ("logging", "logging.handlers")
        for target in targets
    )


def _will_be_written(handler: logging.Handler, record: logging.LogRecord) -> bool:
    """Return whether a record that ``handler`` accepted will actually be written.

    That is not so if ``handler`` only forwards records, and the levels of all its targets reject this one.
    """
    targets = _forwarding_targets(handler)
    return not targets or any(record.levelno >= target.level for target in targets)


def _may_forward_or_redact(handler: logging.Handler) -> bool:
    """Return whether tq must leave a record to ``handler`` instead of writing the record to the worker's log itself.

    This applies to a handler that forwards records, such as a ``QueueHandler``. If the record may be redacted later, tq
    could reveal the redacted values. If it is forwarded to the console, it would appear twice.
    """
    return _may_redact_later(handler) or any(map(_is_console, _forwarding_targets(handler) or ()))


# ---- configuration ---------------------------------------------------------------------------------------


def _wrap_listener_start(start: Callable[..., None]) -> Callable[..., Any]:
    """Wrap ``QueueListener.start`` to record each listener, so that the targets of a ``QueueHandler`` can be found."""

    def run(listener: logging.handlers.QueueListener) -> None:
        _queue_listeners.add(listener)
        start(listener)

    return run


def _wrap_configure(configure: Callable[..., None]) -> Callable[..., Any]:
    """Wrap ``dictConfig`` or ``fileConfig``, so that existing loggers stay enabled.

    Both functions disable existing loggers by default, which often silences an application by accident. The loggers
    stay enabled even with an explicit ``disable_existing_loggers=True``, but their records are then no longer attached
    to task errors.
    """

    def run(*args: Any, **kwargs: Any) -> None:
        loggers = [
            candidate for candidate in logging.root.manager.loggerDict.values() if isinstance(candidate, logging.Logger)
        ]
        enabled = [logger for logger in loggers if not logger.disabled]
        configure(*args, **kwargs)
        arguments = inspect.signature(configure).bind(*args, **kwargs).arguments
        # dictConfig takes the option in its `config` dictionary, and fileConfig takes it as an argument.
        options = arguments.get("config", arguments)
        is_deliberate = options.get("disable_existing_loggers", False)
        for logger in enabled:
            if logger.disabled and is_deliberate:
                _loggers_excluded_from_errors.add(logger)
            elif not logger.disabled:
                _loggers_excluded_from_errors.discard(logger)
            logger.disabled = False

    return run
