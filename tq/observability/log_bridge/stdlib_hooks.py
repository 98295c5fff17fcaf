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
from tq.observability.log_bridge.failure_guard import guarded
from tq.observability.log_bridge.hook_base import Listener, is_standard_stream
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
from tq.util.redact import mask_secrets
from tq.util.shell_quote import COLOUR, escape_json_controls

DEFAULT_FORMATS: Final = (logging.BASIC_FORMAT, "%(message)s")

_queue_listeners: Final[WeakSet[logging.handlers.QueueListener]] = WeakSet()
_silenced: Final[WeakSet[logging.Logger]] = WeakSet()
"""Loggers that the application explicitly asked to disable. Their records are written, but not kept."""


@attrs.define
class _Accepted:
    """A record as one handler accepted it. ``text`` is the formatter's output, if that matters."""

    handler: logging.Handler
    record: logging.LogRecord
    text: str | None = None
    shown: Values | None = None  # If the worker's log shows the record in tq's format: the values of that line.


@attrs.define
class _Delivery:
    """One record on its way through a logger's handlers."""

    record: logging.LogRecord
    handlers: list[logging.Handler]
    console: _Accepted | None = None
    others: list[_Accepted] = attrs.field(factory=list)
    emitting: _Accepted | None = None


class _Thread(threading.local):
    delivery: _Delivery | None = None


_thread: Final = _Thread()


def install() -> None:
    """Patch the ``logging`` module, and stop its last-resort handler from duplicating the records that tq writes
    itself.
    """
    assert logging.lastResort is not None, "log_setup.configure must be called first"
    logging.lastResort.addFilter(_is_not_being_delivered)
    _patch()


def _is_not_being_delivered(record: logging.LogRecord) -> bool:
    """Return False for the record that tq's logging hooks are currently handling in this thread.

    This is a filter for ``logging.lastResort``, which writes records that have no handler. tq writes those records
    itself, so they would otherwise appear twice.
    """
    return _thread.delivery is None or _thread.delivery.record is not record


@cache
def _patch() -> None:
    """Replace the functions of ``logging`` that tq hooks with their wrappers. The cache makes this happen only once."""
    for owner, name, hook in (
        (logging.Logger, "makeRecord", _wrap_make_record),
        (logging.Logger, "handle", guarded),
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
    """Wrap ``Logger.callHandlers`` to observe how the application's handlers treat each record.

    Afterwards, the record is written to the worker's log if no handler is responsible for that. It is also captured
    (``Listener.keep``), to be stored with the task's error if the attempt fails. A logger that has only a NullHandler
    and does not propagate stays silent.
    """

    def call(logger: logging.Logger, record: logging.LogRecord) -> None:
        """Pass the record to the logger's handlers, write it to the worker's log if necessary, and capture it.

        A copy of the record is taken first, to detect later whether a filter redacted it. Captured lines
        (``Listener.keep``) are stored with the task's error if the attempt fails.
        """
        chain = list(_chain(logger))
        attached = [handler for ancestor in chain for handler in ancestor.handlers]
        handlers = [handler for handler in attached if not isinstance(handler, logging.NullHandler)]
        is_cut_off = not handlers and chain[-1].parent is not None  # It does not propagate to the root logger.
        for handler in handlers:
            _wrap_handler(handler)
        original = copy(record) if handlers else record
        delivery, outer = _Delivery(record, handlers), _thread.delivery
        _thread.delivery = delivery
        try:
            call_handlers(logger, record)
        finally:
            _thread.delivery = outer
        # The logger has only NullHandlers and does not propagate, so the application wants it silent.
        if is_cut_off and attached:
            return
        values = _finish(delivery, record, original)
        if values is not None and not is_cut_off and logger not in _silenced:
            Listener.keep(values)

    return call


def _chain(logger: logging.Logger) -> Iterator[logging.Logger]:
    """Yield the logger and the ancestors to which its records propagate."""
    current: logging.Logger | None = logger
    while current is not None:
        yield current
        current = current.parent if current.propagate else None


def _finish(delivery: _Delivery, record: logging.LogRecord, original: logging.LogRecord) -> Values | None:
    """Complete a log call after the application's handlers have run, and return the values to store with a task's
    error.

    If no handler writes to the console, this function writes the record to the worker's log.

    The returned values must not reveal anything that the application redacted. ``original`` is the record as it was
    logged. If a handler wrote something different, that handler's version is used. Return None if the record was
    filtered out, or if tq cannot see what was finally written.
    """
    redacted = None
    if delivery.others and (logged := _try_values(original)) is not None:
        versions = [_as_written(accepted) for accepted in delivery.others]
        redacted = next((item for item in reversed(versions) if item is not None and _differs(item, logged)), None)

    console = delivery.console
    # A console handler accepted the record, so it only remains to choose the values to store.
    if console is not None:
        values = console.shown or _try_values(console.record)
        if values is None or (console.shown is None and console.text is None) or _has_own_emit(console.handler):
            return None
        # The console showed the record unchanged, but another handler redacted it.
        if redacted is not None and not _differs(_as_written(console) or values, _try_values(original) or values):
            return redacted
        return console.shown or {**values, FORMATTED: console.text}
    # There is a console handler, but its level or filters rejected the record.
    if any(map(_is_console, delivery.handlers)):
        return None

    is_keepable = not delivery.handlers or any(_is_observable(item.handler, item.record) for item in delivery.others)
    if any(_may_redact_later(item.handler) for item in delivery.others):
        is_keepable = False
    values = redacted or _try_values(record)
    if values is not None:  # Attributes that a handler's filter added are meant for that handler's format.
        values = {name: value for name, value in values.items() if name in vars(original) or name not in vars(record)}
    if not any(map(_may_reach_console, delivery.handlers)):
        assert logging.lastResort is not None, "log_setup.configure must be called first"
        if values is None:
            logging.lastResort.handle(record)  # `logging` reports the arguments that do not fit.
        elif Listener.admit(values):
            log_setup.write(values)
    return values if is_keepable else None


def _try_values(record: logging.LogRecord) -> Values | None:
    """Return the record's message and fields as a dictionary, or None if its message cannot be formatted."""
    try:
        return values_of(record)
    except Exception:  # noqa: BLE001 - the message does not fit its arguments, which the handler reports
        return None


def _as_written(accepted: _Accepted) -> Values | None:
    """Return the message and fields of a record as one handler wrote them, or None if its message cannot be formatted.

    If a custom formatter's output lacks one of the values, the formatter has probably redacted it. Only the formatted
    text, the level and the logger are returned then, so that the value does not leak.
    """
    values, text = _try_values(accepted.record), accepted.text
    if values is None or text is None or type(accepted.handler.formatter) in (type(None), logging.Formatter):
        return values
    error = error_of(values)
    expected = [values.get("event", ""), values.get("exception", ""), "" if error is None else error]
    is_structlog = isinstance(accepted.record.msg, dict)
    expected += [
        value for name, value in values.items() if name not in RECORD_FIELDS and (is_structlog or name in text)
    ]
    if all(safe_str(value) in text for value in expected):
        return values
    return {"level": values["level"], "logger": values["logger"], "event": COLOUR.sub("", text)}


def _differs(written: Values, logged: Values) -> bool:
    """Return whether a handler changed or removed any of the values that were logged, which suggests that it redacted
    them.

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
    if getattr(handler.format, "func", None) is not _format:
        handler.emit = partial(_emit, handler, handler.emit)  # type: ignore[method-assign]
        handler.format = partial(_format, handler, handler.format)  # type: ignore[method-assign]
    for target in _targets(handler) or ():
        if _is_console(target):
            _wrap_handler(target)


def _emit(handler: logging.Handler, emit: Callable[[logging.LogRecord], None], record: logging.LogRecord) -> None:
    """Call a handler's original ``emit``, and note that the handler accepted the record being delivered.

    Of the handlers that write to standard output or error, only the first writes the record, so that it appears in the
    worker's log once. The worker's rate limit (``Listener.admit``) applies to that handler.
    """
    delivery = _thread.delivery
    if delivery is None or delivery.emitting is not None or handler not in delivery.handlers:
        emit(record)
        return
    is_console = _is_console(handler)
    if is_console and delivery.console is not None:
        return
    accepted = delivery.emitting = _Accepted(handler, record)
    try:
        if not is_console:
            delivery.others.append(accepted)
            emit(record)
            return
        delivery.console = accepted
        values = _try_values(record)
        if values is None or Listener.admit(values):
            emit(record)
        else:
            handler.format(record)  # The last lines are kept even beyond the rate limit.
    finally:
        accepted.record = copy(record)  # The next handler's filters may change it.
        delivery.emitting = None


def _format(handler: logging.Handler, format_: Callable[[logging.LogRecord], str], record: logging.LogRecord) -> str:
    """Format a record for a handler, and note the resulting text. ``format_`` is the handler's original method.

    Output for standard output or error is escaped, and tq's secrets in it are masked. It is rendered in tq's own format
    if the handler has no format of its own, or if the log is JSON and the handler's output is not.
    """
    accepted = None if _thread.delivery is None else _thread.delivery.emitting
    is_direct = accepted is not None and accepted.handler is handler
    if accepted is None or not is_direct:
        accepted = _Accepted(handler, record)
    if not _is_console(handler):
        text = accepted.text = format_(record)
        return text
    # tq's format can replace only that of a stream handler which got the record directly, not through a queue.
    may_use_ours = is_direct and isinstance(handler, logging.StreamHandler)
    if not (may_use_ours and _has_default_format(handler)):
        text = accepted.text = format_(record)
        if parse_json_line(text) is not None:
            return mask_secrets(escape_json_controls(text))
        if not (may_use_ours and log_setup.is_json()):
            return mask_secrets(escape_entry(text, keep_colours=_has_own_colours(record)))
    accepted.shown = _as_written(accepted) or values_of(record)
    return mask_secrets(log_setup.render_line(accepted.shown))


def _has_own_colours(record: logging.LogRecord) -> bool:
    """Return whether all colours in the formatted record come from the application's formatter or renderer."""
    values = _try_values(record)
    return isinstance(record.msg, (Coloured, Line)) or (values is not None and not has_escape(values))


def _has_default_format(handler: logging.Handler) -> bool:
    """Return whether the application has left the handler's format at one of the defaults of ``logging``."""
    formatter = handler.formatter
    is_default = formatter is None or (
        type(formatter) is logging.Formatter and getattr(formatter, "_fmt", None) in DEFAULT_FORMATS
    )
    return is_default and type(handler).format is logging.Handler.format


# ---- kinds of handlers -----------------------------------------------------------------------------------


def _is_console(handler: logging.Handler) -> bool:
    """Return whether the handler writes directly to standard output or error. A rich handler counts only in a text
    log.
    """
    if isinstance(handler, logging.StreamHandler):
        return is_standard_stream(handler.stream)
    return not log_setup.is_json() and _is_rich(handler)


def _is_rich(handler: logging.Handler) -> bool:
    """Return whether this is a handler of the ``rich`` library whose console is standard output or error."""
    return is_standard_stream(getattr(getattr(handler, "console", None), "file", None))


def _has_own_emit(handler: logging.Handler) -> bool:
    """Return whether a stream handler may change the text between formatting and writing it."""
    return isinstance(handler, logging.StreamHandler) and type(handler).emit is not logging.StreamHandler.emit


def _targets(handler: logging.Handler) -> list[logging.Handler] | None:
    """Return the handlers to which ``handler`` forwards records later, or None if they are unknown."""
    if isinstance(handler, logging.handlers.MemoryHandler):
        return [] if handler.target is None else [handler.target]
    if isinstance(handler, logging.handlers.QueueHandler):
        listeners = [listener for listener in list(_queue_listeners) if listener.queue is handler.queue]
        return [target for listener in listeners for target in listener.handlers] if listeners else None
    # loguru's documentation gives its bridge this name. In a JSON log, rich's output is handled as printed text.
    is_loguru = any(kind.__name__ == "InterceptHandler" for kind in type(handler).__mro__)
    return None if is_loguru or (log_setup.is_json() and _is_rich(handler)) else []


def _may_redact_later(handler: logging.Handler) -> bool:
    """Return whether a record may be redacted or dropped after ``handler`` has forwarded it, out of our sight."""
    targets = _targets(handler)
    return targets is None or any(
        target.filters
        or type(target.formatter) not in (type(None), logging.Formatter)
        or type(target).__module__ not in ("logging", "logging.handlers")
        for target in targets
    )


def _is_observable(handler: logging.Handler, record: logging.LogRecord) -> bool:
    """Return whether a record that ``handler`` accepted will actually be written.

    That is not so if ``handler`` only forwards records, and the levels of all its targets reject this one.
    """
    targets = _targets(handler)
    return not targets or any(record.levelno >= target.level for target in targets)


def _may_reach_console(handler: logging.Handler) -> bool:
    """Return whether ``handler`` may forward a record to the console, or to a handler that may redact it.

    tq must then not write the record itself, which could duplicate it or reveal the redacted values.
    """
    return _may_redact_later(handler) or any(map(_is_console, _targets(handler) or ()))


# ---- configuration ---------------------------------------------------------------------------------------


def _wrap_listener_start(start: Callable[..., None]) -> Callable[..., Any]:
    """Wrap ``QueueListener.start`` to record each listener, so that the targets of a ``QueueHandler`` can be found."""

    def run(listener: logging.handlers.QueueListener) -> None:
        _queue_listeners.add(listener)
        start(listener)

    return run


def _wrap_configure(configure: Callable[..., None]) -> Callable[..., Any]:
    """Keep existing loggers enabled across ``dictConfig`` or ``fileConfig``.

    Both disable existing loggers by default, which often silences an application by accident. If the application
    explicitly asked for that, the loggers' records are still written, but are not stored with task errors.
    """

    def run(*args: Any, **kwargs: Any) -> None:
        """Apply the configuration, re-enable the loggers that it disabled, and remember those that were disabled on
        purpose.
        """
        loggers = [
            candidate for candidate in logging.root.manager.loggerDict.values() if isinstance(candidate, logging.Logger)
        ]
        enabled = [logger for logger in loggers if not logger.disabled]
        configure(*args, **kwargs)
        arguments = inspect.signature(configure).bind(*args, **kwargs).arguments
        is_deliberate = arguments.get("config", arguments).get("disable_existing_loggers", False)
        for logger in enabled:
            if logger.disabled and is_deliberate:
                _silenced.add(logger)
            elif not logger.disabled:
                _silenced.discard(logger)
            logger.disabled = False

    return run
