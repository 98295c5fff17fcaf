"""The log of ``tq worker`` and its child processes, which labels the lines of tasks and limits their rate.

tq writes a record itself only if its logger has no console handler. structlog is configured to write here too, until
the application gives it another logger factory.
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import structlog

from tq.observability import log_setup, log_state
from tq.observability.log_format import FORMATTED, Line, Values, values_of
from tq.util.redact import mask_secrets
from tq.util.submission_log import is_in_log_handler
from tq.worker.logs import capture
from tq.worker.logs.lines import admit_and_capture, admit_line, capture_line, current_task_fields
from tq.worker.logs.redaction import LogCall, WorkerFormatter, is_console

_BASIC_FORMATTER: Final = logging.Formatter(logging.BASIC_FORMAT)
_PRINTING_FACTORIES: Final = (structlog.PrintLoggerFactory, structlog.WriteLoggerFactory, structlog.BytesLoggerFactory)


def configure_logging(level: str, format_: str, raw: log_setup.RawStream | None = None) -> None:
    """Configure logging before the application is imported. ``raw`` is the stream, and defaults to standard error."""
    log_setup.configure(level, format_, current_task_fields, raw, admit_and_capture, _admit_printed)
    # No handlers and the default level mean that nothing has configured `logging` yet.
    if not logging.root.handlers and logging.root.level == logging.WARNING:
        logging.root.setLevel(log_setup.LEVELS[level])
    capture.start_capturing(_Console())


def _admit_printed(values: Mapping[str, Any]) -> bool:
    """Count and keep printed text, unless a logger has printed it, whose lines are captured already."""
    return log_state.is_rendering() or is_in_log_handler() or admit_and_capture(values)


class _Formatter(WorkerFormatter):
    def format(self, record: logging.LogRecord) -> str:
        with log_state.Rendering():
            return mask_secrets(log_setup.render_line(values_of(record)))


class _Console(capture.Output):
    has_console = True

    def __init__(self) -> None:
        self._formatter = _Formatter()
        self._checked_formatters: WeakKeyDictionary[logging.Handler, object] = WeakKeyDictionary()
        self._witness = logging.getLogger("tq.worker.witness")  # Only `disable_existing_loggers` disables it.

    def covers(self, logger_name: str) -> bool:
        return True

    def refresh(self) -> None:
        if self._witness.disabled:  # The application did not mean tq's warnings, whose loggers it did not create.
            for name, logger in logging.root.manager.loggerDict.copy().items():
                if name.partition(".")[0] in ("tq", "warnings") and isinstance(logger, logging.Logger):
                    logger.disabled = False
        if isinstance(factory := structlog.get_config()["logger_factory"], _PRINTING_FACTORIES):
            structlog.configure(logger_factory=lambda *args: _CapturedLogger(factory(*args)))

    def prepare(self, handler: logging.Handler) -> None:
        """Give tq's format, which names the task, to a console handler for which the application has chosen none."""
        if self._checked_formatters.get(handler, self) is not handler.formatter:
            if type(handler) is logging.StreamHandler and is_console(handler) and _is_default(handler.formatter):
                handler.setFormatter(self._formatter)
            self._checked_formatters[handler] = handler.formatter

    def admit(self, call: LogCall, handler: logging.Handler) -> bool:
        if not is_console(handler):
            return True
        if call.is_admitted is None:
            call.is_admitted = not log_state.is_nested_too_deeply() and admit_line()
        return call.is_admitted

    def write(self, values: Values) -> None:
        if admit_line():
            log_setup.write(values)

    def finish(self, call: LogCall, record: logging.LogRecord, last_resort: logging.Handler | None) -> Values | None:
        return self.finish_with_console(call, record, is_unhandled=last_resort is not None)


def _is_default(formatter: logging.Formatter | None) -> bool:
    """Return whether a formatter is missing, or is the one that ``basicConfig`` creates by default."""
    if type(formatter) is not logging.Formatter:
        return formatter is None
    sample = logging.LogRecord("name", logging.INFO, "", 0, "message", None, None)
    try:
        return formatter.format(sample) == _BASIC_FORMATTER.format(sample)
    except TypeError, ValueError:  # The format needs an attribute that a filter adds.
        return False


class _CapturedLogger:
    """Wraps a structlog logger that prints. Its lines have passed all of the application's processors."""

    def __init__(self, printer: Any) -> None:
        self._printer = printer

    def __getattr__(self, method: str) -> Any:
        attribute = getattr(self._printer, method)
        return partial(self._write, method, attribute) if callable(attribute) else attribute

    def _write(self, method: str, print_: Callable[[Any], None], line: str | bytes) -> None:
        if log_state.is_nested_too_deeply():
            return
        with log_state.Rendering():
            text = line.decode(errors="replace") if isinstance(line, bytes) else line
            capture_line(text.values if isinstance(text, Line) else {"level": method, "event": text, FORMATTED: text})
            print_(mask_secrets(text).encode() if isinstance(line, bytes) else mask_secrets(text))
