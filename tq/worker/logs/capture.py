"""Captures the ``logging`` records of tasks, in every kind of worker, through the public interfaces of ``logging``.

The application's handlers stay in charge. tq adds three things, which only watch them:

1. A record factory, which runs before the handlers. It puts the other two in place, so the application may configure
   ``logging`` at any time. A record that is passed to ``Logger.handle`` may not come from the factory, so
   ``Logger.filter`` does the same for it. Wrapping ``handle`` would add a frame, which handlers take for the caller.
2. A last filter on each handler, which notes the record as that handler is about to write it.
3. A last handler, which acts once every other handler has had its chance to redact or drop the record. It joins the
   last logger that already has a handler, because one on an empty root logger would disable ``basicConfig``. For a
   logger without handlers, it is ``logging.lastResort``. Each log call adds and removes its own, because applications
   read ``Logger.handlers``, as in ``if not logger.handlers``.

The kinds of worker differ only in their ``Output``. A log call runs no generator here or in ``redaction.py``, because
an interrupt that arrives while Python closes one is lost.

Rejected: replacing the application's handlers, as Celery does, because programs may parse the format that it chose.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any, Final, NoReturn
from weakref import ref

from tq.observability import log_state
from tq.observability.log_format import Values
from tq.worker.context import CURRENT
from tq.worker.logs.lines import capture_line
from tq.worker.logs.redaction import HiddenLine, LogCall, choose_console_line, choose_line, has_console, is_behind_queue

OPEN_CALLS_MAX: Final = 8  # For each thread. A log call is nested in another one if a filter or a formatter logs.


class Output:
    """Where a process's records go. In an embedded worker, which uses this class, only the application decides that."""

    has_console = False
    """Whether tq has a console of its own, for the loggers that lack a console handler."""

    def covers(self, logger_name: str) -> bool:
        """Return whether to watch a record that is being logged now."""
        return CURRENT.get(None) is not None

    def ignores(self, handler: logging.Handler) -> bool:
        return isinstance(handler, logging.NullHandler)

    def refresh(self) -> None:
        """Adapt to the application's latest configuration."""

    def prepare(self, handler: logging.Handler) -> None:
        """Adapt a handler that is about to receive a record."""

    def admit(self, call: LogCall, handler: logging.Handler) -> bool:
        """Return whether a handler may write a record that has passed its filters."""
        return True

    def write(self, values: Values) -> None:
        """Write a line to tq's console."""

    def finish(self, call: LogCall, record: logging.LogRecord, last_resort: logging.Handler | None) -> Values | None:
        """Return the values to store for a record that has passed all handlers. Raises ``HiddenLine``.

        ``last_resort`` is the handler that ``logging`` would use, if the logger has none.
        """
        if last_resort is not None and record.levelno >= last_resort.level and last_resort.handle(record):
            call.handlers = [last_resort]
            call.accept(last_resort, record)
        return choose_line(call)

    def finish_with_console(self, call: LogCall, record: logging.LogRecord, *, is_unhandled: bool) -> Values | None:
        """Implement ``finish`` for an output that has a console."""
        if has_console(call):
            return choose_line(call) if CURRENT.get(None) is not None else None
        # A logger without handlers that does not propagate is meant to be silent, unless `logging` would print it.
        is_isolated = not call.handlers and call.loggers[-1:] != [logging.root]
        if is_isolated and not is_unhandled:
            return None
        shown, stored = choose_console_line(call, record)
        self.write(shown)
        return None if is_isolated else stored


class _State:
    lock: Final = threading.Lock()
    outputs: Final[list[Output]] = []
    output: Output | None = None


class _Thread(threading.local):
    def __init__(self) -> None:
        self.calls: deque[LogCall] = deque(maxlen=OPEN_CALLS_MAX)


_thread: Final = _Thread()


def start_capturing(output: Output) -> None:
    """Capture for the rest of this process's life."""
    _State.outputs.append(output)
    _select_output()


@contextmanager
def capturing(output: Output) -> Iterator[None]:
    """Capture inside the block. The last block to end restores ``logging``."""
    with _State.lock:
        start_capturing(output)
    try:
        yield
    finally:
        with _State.lock:
            _State.outputs.remove(output)
            _select_output()


def refresh() -> None:
    """Restore the hooks that the application has replaced. Call this after its code has run."""
    if (output := _State.output) is None:
        return
    if not isinstance(factory := logging.getLogRecordFactory(), _RecordFactory):
        logging.setLogRecordFactory(_RecordFactory(factory))
    if "filter" not in vars(logging.Logger):
        logging.Logger.filter = _filter_and_watch  # type: ignore[method-assign, assignment]
    if logging.lastResort is not None and not isinstance(logging.lastResort, _LastHandler):
        logging.lastResort = _LastHandler(None, logging.lastResort)
    output.refresh()


def handle_foreign(logger: logging.Logger, attributes: dict[str, Any], filters: list[Any]) -> Values | None:
    """Pass another process's record to ``filters`` and the logger's handlers, and return the values to store.

    The logger's own methods are bypassed. Libraries such as Sentry wrap them, and have seen the record in its process.
    """
    record = logger.makeRecord(logger.name, attributes["levelno"], "", 0, "", (), None)
    call = _find_call(record)
    vars(record).update(attributes)
    results: list[Values] = []
    if call is not None:
        call.stamp, call.store = (record.created, record.lineno), results.append
    filterer = logging.Filterer()
    filterer.filters = filters
    if isinstance(passed := filterer.filter(record), logging.LogRecord):
        handlers = [
            handler for each in _describe_call(Output(), record, record.name).loggers for handler in each.handlers
        ]
        for handler in handlers or filter(None, [logging.lastResort]):
            if passed.levelno >= handler.level:
                handler.handle(passed)
    return results[0] if results else None


def interrupt(error: Exception) -> NoReturn:
    """Raise ``error`` from a signal handler. Log handlers swallow exceptions, so a log call raises it again."""
    for call in _thread.calls:
        call.interruption = error
    raise error


def _select_output() -> None:
    _State.output = max(_State.outputs, key=lambda output: output.has_console, default=None)
    if _State.output is not None:
        refresh()
        return
    if isinstance(factory := logging.getLogRecordFactory(), _RecordFactory):
        logging.setLogRecordFactory(factory.inner)
    if vars(logging.Logger).get("filter") is _filter_and_watch:
        del logging.Logger.filter
    if isinstance(logging.lastResort, _LastHandler):
        logging.lastResort = logging.lastResort.replaced
    for logger in [logging.root, *logging.root.manager.loggerDict.copy().values()]:
        if not isinstance(logger, logging.Logger):
            continue
        for handler in logger.handlers:
            if isinstance(handler, _LastHandler):
                logger.removeHandler(handler)
            elif any(isinstance(filter_, _Filter) for filter_ in handler.filters):
                _surround_filters(handler, [], [])


class _RecordFactory:
    def __init__(self, inner: Callable[..., logging.LogRecord]) -> None:
        self.inner = inner

    def __call__(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self.inner(*args, **kwargs)
        output, calls = _State.output, _thread.calls
        # The name is None in `makeLogRecord`. An application's factory may have called an earlier one of these.
        if output and record.name and output.covers(record.name) and not (calls and calls[-1].record() is record):
            _open_call(output, record, record.name)
        return record


def _filter_and_watch(logger: logging.Logger, record: logging.LogRecord) -> bool | logging.LogRecord:
    """Apply a logger's filters, and watch a record that the factory has not created for this logger."""
    call = _find_call(record)
    passed = logging.Filterer.filter(logger, record)
    if call is not None and (call.logged is not None or call.loggers[:1] == [logger]):
        return passed
    output = _State.output
    if output and isinstance(passed, logging.LogRecord) and _find_logger(logger.name) is logger:
        if call is not None and call in _thread.calls:
            _thread.calls.remove(call)
        if output.covers(logger.name):
            _open_call(output, passed, logger.name)
    return passed


def _open_call(output: Output, record: logging.LogRecord, logger_name: str) -> None:
    call = _describe_call(output, record, logger_name)
    for handler in call.handlers:
        _watch(handler)
        output.prepare(handler)
    if (logger := call.last_logger) is not None:
        _add_last_handler(logger, call)
    _thread.calls.append(call)


def _find_logger(name: str) -> object:
    return logging.root if name == logging.root.name else logging.root.manager.loggerDict.get(name)


def _describe_call(output: Output, record: logging.LogRecord, logger_name: str) -> LogCall:
    logger = _find_logger(logger_name)
    call = LogCall(ref(record), (record.created, record.lineno), [], [], None)
    while isinstance(logger, logging.Logger):
        call.loggers.append(logger)
        if logger.handlers:
            call.handlers += [handler for handler in logger.handlers if not output.ignores(handler)]
            call.last_logger = logger
        logger = logger.parent if logger.propagate else None
    return call


def _find_call(record: logging.LogRecord) -> LogCall | None:
    """Return the open call of a record. One that a buffer or a queue delivers later has none."""
    for call in reversed(_thread.calls.copy()):
        if call.record() is record or call.stamp == (record.created, record.lineno):
            return call
    return None


# ---- the filters -------------------------------------------------------------------------------------


class _Filter:
    def __init__(self, handler: logging.Handler) -> None:
        self.handler = handler


class _FirstFilter(_Filter):
    """Notes a record before the application's filters change it."""

    def filter(self, record: logging.LogRecord) -> bool:
        if (call := _find_call(record)) is not None and call.logged is None:
            call.logged = copy(record)
        return True


class _LastFilter(_Filter):
    """Notes a record as the handler is about to write it."""

    def filter(self, record: logging.LogRecord) -> bool:
        output, call, handler = _State.output, _find_call(record), self.handler
        if output is None or call is None or handler not in call.handlers or handler.filters[-1:] != [self]:
            return True
        call.accept(handler, record)
        return output.admit(call, handler)


def _watch(handler: logging.Handler) -> None:
    filters: list[object] = [*handler.filters]
    if not (filters and isinstance(filters[0], _Filter) and isinstance(filters[-1], _LastFilter)):
        others = [each for each in filters if not isinstance(each, _Filter)]
        _surround_filters(handler, [_FirstFilter(handler)] if others else [], [_LastFilter(handler)])


def _surround_filters(handler: logging.Handler, first: list[Any], last: list[Any]) -> None:
    """Replace the list of filters. Removing one in place could make another thread skip a filter that redacts."""
    filters = handler.filters
    copied: list[Any] | None = None
    while copied != filters:  # Another thread may be adding one.
        copied = filters.copy()
        handler.filters = [*first, *[each for each in copied if not isinstance(each, _Filter)], *last]


# ---- the last handler --------------------------------------------------------------------------------


def _add_last_handler(logger: logging.Logger, call: LogCall) -> None:
    for handler in logger.handlers:
        if isinstance(handler, _LastHandler) and not handler.is_needed():
            logger.removeHandler(handler)
    logger.addHandler(_LastHandler(logger, call=call))


_HANDLER_ATTRIBUTES: Final = vars(logging.NullHandler())


class _LastHandler(logging.NullHandler):
    """The last handler of ``logger`` for one call, or else ``logging.lastResort`` in place of ``replaced``."""

    def __init__(
        self, logger: logging.Logger | None, replaced: logging.Handler | None = None, call: LogCall | None = None
    ) -> None:
        # The inherited constructor registers a finalizer, which would lose an interrupt that arrives while it runs.
        vars(self).update(_HANDLER_ATTRIBUTES, filters=[])
        self._logger, self.replaced = logger, replaced
        self._call: Callable[[], LogCall | None] = (lambda: None) if call is None else ref(call)

    def is_needed(self) -> bool:
        """Return False if the call has ended without reaching this handler, as when a logger's filter rejects it."""
        return (call := self._call()) is not None and call.record() is not None

    def setLevel(self, level: int | str) -> None:
        """Ignore an application's loop over all handlers, so that its handlers with lower levels stay captured."""

    def handle(self, record: logging.LogRecord) -> bool:
        output, call = _State.output or Output(), _find_call(record)
        is_watched = call is not None
        # The handler may belong to another call. That call can also have removed it during this thread's loop.
        if self._logger is not None and (
            call is not self._call() if is_watched else self.is_needed() or self not in self._logger.handlers
        ):
            return True
        call = call or _describe_call(output, record, record.name)
        if self._logger is None:
            call.handlers = []
        elif self._logger is not call.last_logger:
            return True
        elif not is_watched and is_behind_queue(call, self):
            return True  # The application has given all of the logger's handlers to a listener, including this one.
        else:
            self._logger.removeHandler(self)
        if is_watched:
            _thread.calls.remove(call)
        last_resort = self._find_last_resort(call)
        if (is_watched or output.has_console or last_resort is not None) and not log_state.is_nested_too_deeply():
            with log_state.Rendering():
                self._finish(output, call, record, last_resort, is_stored=is_watched)
        if call.interruption is not None:
            raise call.interruption
        return True

    def _find_last_resort(self, call: LogCall) -> logging.Handler | None:
        """Return the handler that ``logging`` would use without tq, if the record's loggers have no handlers."""
        if self._logger is None:
            return self.replaced
        if call.handlers or [one for each in call.loggers for one in each.handlers if type(one) is not _LastHandler]:
            return None
        return logging.lastResort.replaced if isinstance(logging.lastResort, _LastHandler) else logging.lastResort

    def _finish(
        self,
        output: Output,
        call: LogCall,
        record: logging.LogRecord,
        last_resort: logging.Handler | None,
        *,
        is_stored: bool,
    ) -> None:
        try:
            values = output.finish(call, record, last_resort)
            if values is not None and is_stored:
                (call.store or capture_line)(values)
        except HiddenLine as reason:
            if (context := CURRENT.get(None)) is not None and context.log_capture is not None:
                context.log_capture.warn(str(reason))
        except Exception:  # noqa: BLE001 - the application's formatter or arguments, which any handler only reports
            if not call.handlers:  # Otherwise, one of those has reported the error.
                self.handleError(record)
