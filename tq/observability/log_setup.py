"""The log of a tq process: structlog on standard error, as text or as one JSON object per line.

An event is a short, constant phrase, and named values carry the details. Tracebacks never show the values of variables,
because tasks carry personal data. ``log_format.py`` renders each line.

The log also has the records of ``logging`` that no handler takes, and warnings. A JSON log contains only JSON, so
printed text is converted to log lines too.

A process keeps running when its log cannot be written, for example because the reader has exited or the disk is full.
Lost lines are counted, and the count is the next line that is written.
"""

import contextvars
import io
import json
import logging
import os
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partialmethod
from types import TracebackType
from typing import Any, Final, Protocol

import structlog

from tq import portability
from tq.errors import ConfigError
from tq.observability.log_format import (
    FORMATTED,
    JsonRenderer,
    Line,
    TextRenderer,
    Values,
    escape_entry,
    parse_json_line,
    rename_clashing_keys,
    values_of,
    with_fields,
)
from tq.observability.log_state import PrintBuffer, Rendering, current_settings, is_nested_too_deeply, record_settings
from tq.util.interrupt_safe import new_lock, release_if_owned
from tq.util.redact import mask_secrets
from tq.util.shell_quote import COLOUR, escape_json_controls

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
FORMATS: Final = ("text", "json")
TRACE: Final = "Traceback (most recent call last)"
PRINTED_CHARS_MAX: Final = 65_536  # A longer printed line is split.

LineFilter = Callable[[Mapping[str, Any]], bool]
"""Called with the values of a line that is about to be written. Returning False drops the line."""

_TIME_STAMPER: Final = structlog.processors.TimeStamper(fmt="iso", utc=True)
_JSON_RENDERER: Final = JsonRenderer()


def configure(
    level: str,
    format_: str,
    fields: Callable[[], Mapping[str, str]] = dict,
    raw: RawStream | None = None,
    line_filter: LineFilter | None = None,
    print_filter: LineFilter | None = None,
) -> None:
    """Set up logging for this process. Call it once, before anything is logged.

    Args:
        level: The lowest level that is written, one of ``LEVELS``.
        format_: One of ``FORMATS``. Text has colours on a terminal, unless NO_COLOR is set or TERM is dumb.
        fields: Returns the fields to add to the line that is being written.
        raw: Where to write. Defaults to standard error.
        line_filter: Called for each line of structlog, after all processors.
        print_filter: Called for printed text that becomes a line of a JSON log.

    Raises:
        ConfigError: The level or the format is unknown.
    """
    for name, value, choices in (("level", level, LEVELS), ("format", format_, FORMATS)):
        if value not in choices:
            raise ConfigError(f'log {name} = "{value}": must be one of {", ".join(choices)}')
    record_settings(level, format_)
    _Settings.fields, _Settings.line_filter, _Settings.print_filter = fields, line_filter, print_filter
    _Settings.render = _JSON_RENDERER if format_ == "json" else TextRenderer(colours=has_colours())
    writer = _Settings.lines = LineWriter(raw or _raw_stderr(), format_)
    structlog.configure(
        processors=[structlog.contextvars.merge_contextvars, _add_level_and_time, _render],  # type: ignore[list-item]
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[level]),
        logger_factory=lambda *_names: _Logger(writer),
        cache_logger_on_first_use=True,
    )
    # Send `logging` records that have no handler, and Python's warnings, to the same log.
    logging.lastResort = logging.StreamHandler(writer)
    logging.lastResort.setFormatter(_Formatter())
    warnings.showwarning = _show_warning
    if format_ == "json":
        redirect_output_to_json()


class _Settings:
    """The log settings of this process, as passed to ``configure``."""

    fields: Callable[[], Mapping[str, str]] = dict
    line_filter: LineFilter | None = None
    print_filter: LineFilter | None = None
    lines: LineWriter | None = None
    render: Callable[[Mapping[str, Any]], str] = _JSON_RENDERER


def has_colours() -> bool:
    return (
        sys.stderr is not None
        and sys.stderr.isatty()
        and not os.environ.get("NO_COLOR")
        and os.environ.get("TERM") != "dumb"
    )


def render_line(values: Mapping[str, Any]) -> Line:
    """Render a log line that did not pass through tq's structlog processors, as text or JSON according to the settings.

    The context variables, a timestamp and the process's own fields are added. The result is a string that also carries
    the original ``values``.
    """
    context = rename_clashing_keys(structlog.contextvars.get_contextvars(), ("event", "level", "timestamp"))
    line = _with_timestamp({**context, **values})
    return Line.of(_Settings.render(with_fields(line, _Settings.fields())), dict(values))


def _with_timestamp(values: Values) -> Mapping[str, Any]:
    """Add the current time to a line's values. structlog's processor needs no logger or method name for that."""
    return _TIME_STAMPER(None, "", values)


def _add_level_and_time(logger: Any, method: str, values: Values) -> Any:
    """Add the level and the timestamp to a structlog event. An application's values with those names are renamed."""
    return _TIME_STAMPER(
        logger,
        method,
        structlog.processors.add_log_level(logger, method, rename_clashing_keys(values, ("level", "timestamp"))),
    )


def _render(_logger: Any, _method: str, values: Values) -> Line:
    """Render a structlog event in this process's log format, with tq's own fields added. This is the last processor."""
    if is_nested_too_deeply():
        raise structlog.DropEvent
    with Rendering():
        return Line.of(_Settings.render(with_fields(values, _Settings.fields())), values)


def write(values: Mapping[str, Any]) -> None:
    """Render a line and write it to the log."""
    assert _Settings.lines is not None, "log_setup.configure must be called first"
    _Settings.lines.write(f"{render_line(values)}\n")


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return render_line(values_of(record))


def silence() -> None:
    """Log only critical messages. Simulations use this, because they inject thousands of faults on purpose."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))


@contextmanager
def suppress_below_error() -> Iterator[None]:
    """Log only errors inside the block, unless the process has configured structlog."""
    if structlog.is_configured():
        yield
        return
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    try:
        yield
    finally:
        structlog.reset_defaults()


class RawStream(Protocol):
    """An unbuffered stream. ``write`` returns the number of bytes written, or None if it would block."""

    def write(self, data: memoryview, /) -> int | None: ...


class _Logger:
    """The object to which structlog passes each rendered line.

    It replaces structlog's ``WriteLogger``, whose lock a forked child process can inherit in the locked state.
    """

    def __init__(self, lines: LineWriter) -> None:
        self._lines = lines

    def _write(self, level: str, line: str | bytes) -> None:
        text = line.decode(errors="replace") if isinstance(line, bytes) else line
        if (line_filter := _Settings.line_filter) is not None:
            values = text.values if isinstance(text, Line) else {"level": level, "event": text, FORMATTED: text}
            with Rendering():
                if not line_filter(values):
                    return
        self._lines.write(f"{text if isinstance(text, Line) else _adapt_to_log(level, text)}\n")

    debug = partialmethod(_write, "debug")
    log = msg = info = partialmethod(_write, "info")
    warn = warning = partialmethod(_write, "warning")
    failure = err = error = exception = partialmethod(_write, "error")
    fatal = critical = partialmethod(_write, "critical")


def _adapt_to_log(level: str, text: str) -> str:
    """Escape a line that the application's structlog renderer has produced, or convert it for a JSON log."""
    is_json = "json" in current_settings()
    if parse_json_line(text) is not None:
        return escape_json_controls(text.replace("\n", " ") if is_json else text)
    if is_json:
        return render_line({"level": level, "event": COLOUR.sub("", text)})
    return escape_entry(text, keep_colours=True)


_WRITE_LOCKS: Final[dict[int, threading.RLock]] = {}
"""A lock for each raw stream, by its ``id``. Without it, a pipe would interleave long lines of concurrent threads."""
portability.call_in_forked_child(_WRITE_LOCKS.clear)


class LineWriter:
    """Writes whole lines to a raw stream and never raises. ``lost`` counts failed writes until they are reported."""

    def __init__(self, raw: RawStream, format_: str) -> None:
        self.lost = 0
        self._raw = raw
        self._format = format_

    def write(self, text: str) -> None:
        """Write ``text``, or count it as lost if that fails. If earlier lines were lost, first report how many."""
        try:
            if self.lost:
                self._write(self._format_loss_report())
                self.lost = 0
            self._write(text)
        except OSError, ValueError:  # ValueError: a task has closed the stream.
            self.lost += 1

    def flush(self) -> None:
        """Do nothing, because no data is buffered."""

    def _write(self, text: str) -> None:
        """Write all of ``text`` with any secrets masked. Raises OSError, or ValueError if the stream is closed.

        One write may accept only part of the text. A lock for each stream keeps other threads from writing in between.
        """
        remaining = memoryview(mask_secrets(text).encode(errors="backslashreplace"))
        lock = _WRITE_LOCKS.get(id(self._raw)) or _WRITE_LOCKS.setdefault(id(self._raw), new_lock())
        try:
            with lock:
                while remaining:
                    written = self._raw.write(remaining)
                    if not written:
                        raise BlockingIOError("the log stream is not accepting data")
                    remaining = remaining[written:]
        except OSError, ValueError:
            raise
        except BaseException:
            # An interrupt may have skipped the lock's release. Every thread needs it, so release it immediately.
            release_if_owned(lock)
            raise

    def _format_loss_report(self) -> str:
        event = "log lines could not be written"
        if self._format == "json":
            return json.dumps({"event": event, "level": "warning", "lost": self.lost}) + "\n"
        return f"[warning] {event} lost={self.lost}\n"


def _raw_stderr() -> RawStream:
    """Return unbuffered standard error. A buffer would keep a line after a failed write, and fail again at exit."""
    if sys.stderr is None:
        return _open_null_stream()
    buffer = sys.stderr.buffer
    return getattr(buffer, "raw", buffer)


def _open_null_stream() -> RawStream:
    """Open /dev/null as the log of a process whose standard error is closed.

    This also occupies any free descriptors from 0 to 2. If a data file got one of them, a library that writes to
    standard error could corrupt the journal.
    """
    descriptor = os.open(os.devnull, os.O_RDWR)
    while descriptor <= 2:
        descriptor = os.dup(descriptor)
    return os.fdopen(descriptor, "wb", buffering=0)


def forward_child_line(process: str, line: str) -> None:
    """Add a line of a child process's output, which may already be JSON, to a JSON log."""
    values = parse_json_line(line)
    if values is None:
        structlog.get_logger().info(line, process=process)
    else:
        sys.stderr.write(_JSON_RENDERER(with_fields(values, {"process": process})) + "\n")


# ---- Warnings, printed text and uncaught exceptions -------------------------------------------------


def _show_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: Any = None,
    line: str | None = None,
) -> None:
    """Log a warning. This replaces ``warnings.showwarning``."""
    if file is not None:
        file.write(warnings.formatwarning(message, category, filename, lineno, line))
        return
    logging.getLogger("warnings").warning("%s: %s", category.__name__, message, extra={"place": f"{filename}:{lineno}"})


def redirect_output_to_json() -> None:
    """Convert printed text and uncaught exceptions to JSON log lines from now on.

    Call this early in a process that may fail before it reaches ``configure``.
    """
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and not isinstance(stream, JsonStream):
            setattr(sys, name, JsonStream(stream, name))
    log = structlog.get_logger("errors")

    def uncaught(kind: type[BaseException], error: BaseException | None, trace: TracebackType | None) -> None:
        if not issubclass(kind, SystemExit):
            log.error("uncaught exception", exc_info=(kind, error, trace))

    sys.excepthook = uncaught
    threading.excepthook = lambda args: uncaught(args.exc_type, args.exc_value, args.exc_traceback)
    sys.unraisablehook = lambda args: uncaught(args.exc_type, args.exc_value, args.exc_traceback)


class _PartialLine(threading.local):
    """A thread's unfinished line, and the fields and context of the task that began it."""

    text = ""
    fields: Mapping[str, str]
    context: contextvars.Context


class JsonStream(io.TextIOBase, PrintBuffer):
    """A replacement for standard output or error that converts text to JSON log lines, unless it is JSON already."""

    encoding = "utf-8"
    errors = "backslashreplace"

    def __init__(self, stream: Any, name: str) -> None:
        PrintBuffer.is_in_use = True
        self._stream = stream
        self._name = name
        # Write to the unbuffered stream below `stream`, if it has one.
        self._lines = LineWriter(getattr(stream.buffer, "raw", stream.buffer), "json")
        # The text that each thread has printed since its last complete line.
        self._partial = _PartialLine()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def fileno(self) -> int:
        return int(self._stream.fileno())

    def detach(self) -> Any:
        """Return the binary stream, for programs that wrap it to change the encoding. The log keeps using it too."""
        return self._stream.buffer

    def writable(self) -> bool:
        return True

    def close(self) -> None:
        """Do nothing, so that a task that closes the stream does not affect other tasks."""

    def write(self, text: str, /) -> int:
        """Buffer printed text for this thread, and log it once a line is complete or too long.

        A traceback is buffered until its end, so that it becomes a single log entry.
        """
        # ``fields`` are added to each log line. In a worker, they identify the task that is printing.
        partial, fields = self._partial, _Settings.fields()
        if partial.text and partial.fields != fields:  # Another task on this thread left its line unfinished.
            self.flush()
        # A new line begins. Remember the task, because another one may be running when the line is logged.
        if not partial.text:
            partial.fields, partial.context = fields, contextvars.copy_context()
        partial.text += text
        if len(self._partial.text) > PRINTED_CHARS_MAX or (
            text.endswith("\n") and not _is_inside_traceback(self._partial.text)
        ):
            self.flush()
        return len(text)

    def flush(self) -> None:
        """Log this thread's buffered text, with the context variables of the task that printed it."""
        text, self._partial.text = self._partial.text.strip("\r\n"), ""
        if text:
            self._partial.context.run(self._log, text)

    def _log(self, text: str) -> None:
        """Log printed text unchanged if every line is a JSON object, and otherwise as an entry's message."""
        if None not in map(parse_json_line, text.split("\n")):
            self._lines.write(f"{escape_json_controls(text)}\n")
        else:
            values = {"level": "info", "logger": self._name, "event": text}
            if _Settings.print_filter is None or _Settings.print_filter(values):
                entry = with_fields(_with_timestamp(values), _Settings.fields())
                self._lines.write(f"{_JSON_RENDERER(entry)}\n")


def _is_inside_traceback(text: str) -> bool:
    """Return whether the text is a traceback that has not been printed completely yet.

    A traceback is printed line by line. It ends with the exception's message, which is the first unindented line after
    the header.
    """
    return text.startswith(TRACE) and text.rstrip("\n").rpartition("\n")[2].startswith((" ", TRACE))
