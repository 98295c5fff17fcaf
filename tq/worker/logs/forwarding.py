"""Passes the records of an embedded worker's child process to the application's handlers.

A child imports the app's modules, but does not run the code that configures ``logging`` in ``main()``. If a record's
logger has no handler in the child, the application's process handles the record, and returns the line to store. The log
call waits for that, so the application's redaction applies, and a crash loses no line.
"""

import builtins
import inspect
import json
import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from operator import attrgetter
from types import FrameType, FunctionType, TracebackType
from typing import Any, Final, NamedTuple

from tq.attempt.log_capture import render_line
from tq.attempt.requests import Callback
from tq.observability.log_format import FORMATTED, Values, error_of, safe_str
from tq.protocol.outcomes import replace_surrogates
from tq.util.interrupt_safe import Event
from tq.util.running_task import unrecorded_logging
from tq.worker.context import CURRENT, AttemptContext
from tq.worker.logs import capture
from tq.worker.logs.redaction import LogCall

FORWARDED: Final = "forwarded"  # In place of a child's log format.
REPLY_WAIT_S: Final = 30.0  # A thread that logs after its attempt has ended gets no reply.
RECORD_CHARS_MAX: Final = 256 * 1024


class HandleRecord(NamedTuple):
    """A child's request to handle a record. The result is the line to store, or None.

    ``attributes`` is JSON. ``filters`` names the logger's filters that have run in the child.
    """

    attributes: str
    keeps_end: bool
    filters: list[str]


def _name_filters(logger: logging.Logger) -> list[str]:
    return [getattr(each, "__qualname__", None) or type(each).__qualname__ for each in logger.filters]


# ---- the application's process -----------------------------------------------------------------------


def describe_levels() -> str:
    """Return the loggers' levels, which keep a child from creating the records that no handler would get."""
    loggers = [each for each in logging.root.manager.loggerDict.copy().values() if isinstance(each, logging.Logger)]
    return json.dumps({"": logging.root.level} | {each.name: each.level for each in loggers if each.level})


def handle_record(context: AttemptContext, request: HandleRecord) -> str | None:
    """Handle a child's record as if the task had logged it here. This may block."""
    attributes = json.loads(request.attributes)
    if isinstance(attributes["args"], list):
        attributes["args"] = tuple(attributes["args"])
    logger = logging.getLogger(attributes["name"])
    if not logger.isEnabledFor(attributes["levelno"]):
        return None
    # Importing the app has given both processes the same first filters, which must not change the record twice.
    done = len(request.filters) if _name_filters(logger)[: len(request.filters)] == request.filters else 0

    def handle() -> Values | None:
        CURRENT.set(context)
        if attributes.get("exc_info") is not None:
            error = rebuild_error(attributes["exc_info"])
            attributes["exc_info"] = type(error), error, error.__traceback__
        with unrecorded_logging():  # Only the child has the task's step history.
            return capture.handle_foreign(logger, attributes, logger.filters[done:])

    try:
        values = Context().run(handle)
    except Exception:  # noqa: BLE001 - the application's filter must not stop the worker
        logging.NullHandler().handleError(logging.makeLogRecord({"name": logger.name}))
        return None
    return None if values is None else replace_surrogates(render_line(0, values, keeps_end=request.keeps_end))


# ---- the child process -------------------------------------------------------------------------------


class Forwarder(capture.Output):
    """The output of a child process."""

    def __init__(self) -> None:
        self._send: Callable[[HandleRecord, Callback], bool] = lambda _request, _done: False

    def start(self, levels: str, send: Callable[[HandleRecord, Callback], bool]) -> None:
        """Start forwarding after the app's import. ``send`` returns False unless an attempt is running."""
        self._send = send
        for name, level in json.loads(levels).items():
            logging.getLogger(name).setLevel(level)

    def covers(self, logger_name: str) -> bool:
        return True

    def finish(self, call: LogCall, record: logging.LogRecord, last_resort: logging.Handler | None) -> Values | None:
        if call.handlers:
            return super().finish(call, record, last_resort)
        context, replied = CURRENT.get(None), Event()
        lines: list[object] = []

        def done(line: object) -> None:
            lines.append(line)
            replied.set()

        keeps_end = context is not None and context.log_capture is not None and context.log_capture.is_stored
        filters = _name_filters(call.loggers[0]) if call.loggers else []
        if self._send(HandleRecord(_encode(record), keeps_end, filters), done):
            # tq may log while it holds a lock that the thread which receives the reply needs.
            replied.wait(0 if record.name.startswith("tq.") else REPLY_WAIT_S)
        elif last_resort is not None and record.levelno >= last_resort.level:
            last_resort.handle(record)
        return {FORMATTED: lines[0]} if lines and isinstance(lines[0], str) else None


def _encode(record: logging.LogRecord) -> str:
    """Return a record's attributes. Filters may mask an argument, so those stay separate if JSON allows."""
    attributes: dict[str, Any] = {safe_str(name): value for name, value in vars(record).items()}
    attributes["exc_info"] = describe_error(error_of(attributes), [])
    message = record.getMessage()
    for name, value in attributes.items():
        try:
            attributes[name] = json.loads(json.dumps(value, default=safe_str))
        except TypeError, ValueError, RecursionError:
            attributes[name] = safe_str(value)
    if not isinstance(attributes["msg"], dict) and _try_format(attributes["msg"], attributes["args"]) != message:
        attributes |= {"msg": message, "args": []}
    text = json.dumps(attributes)
    if len(text) <= RECORD_CHARS_MAX:
        return text
    # A part of a secret might escape the application's redaction, so the record is not shortened.
    attributes = {name: value for name, value in attributes.items() if name in ("name", "levelno", "levelname")}
    return json.dumps(attributes | {"msg": f"tq: dropped a log record of {len(text):,} characters", "args": []})


def _try_format(template: object, args: object) -> str | None:
    try:
        return str(template) % (tuple(args) if isinstance(args, list) else args) if args else str(template)
    except KeyError, TypeError, ValueError:
        return None


# ---- Logged exceptions ----
# Rebuilds an exception that a child process has logged, for the handlers in the application's process.
#
# Filters and formatters redact an exception through ``record.exc_info``, so its formatted text is not enough. The copy
# has the same class, arguments, attributes, frames and chain. Values that JSON lacks become strings, and frames have no
# variables.

ERRORS_MAX: Final = 100
VALUE_CHARS_MAX: Final = 4_096  # An attribute may hold a whole document.


def describe_error(error: BaseException | None, seen: list[int]) -> dict[str, Any] | None:
    """Return an error as JSON values. ``seen`` collects the IDs of the errors that have been described."""
    if error is None or id(error) in seen or len(seen) >= ERRORS_MAX:
        return None
    seen.append(id(error))
    frames, traceback = [], error.__traceback__
    while traceback is not None:
        frames.append([traceback.tb_frame.f_code.co_filename, traceback.tb_frame.f_code.co_name, traceback.tb_lineno])
        traceback = traceback.tb_next
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return {
        "module": type(error).__module__,
        "name": type(error).__qualname__,
        "text": error.message if isinstance(error, BaseExceptionGroup) else safe_str(error),
        "args": list(map(_to_json, error.args)),
        "attributes": {safe_str(name): _to_json(value) for name, value in vars(error).items()},
        "frames": frames,
        "members": list(filter(None, [describe_error(member, seen) for member in members])),
        "cause": describe_error(error.__cause__, seen),
        "context": None if error.__suppress_context__ else describe_error(error.__context__, seen),
    }


def _to_json(value: object) -> object:
    try:
        text = json.dumps(value, default=safe_str)
    except TypeError, ValueError, RecursionError:
        return None
    return json.loads(text) if len(text) <= VALUE_CHARS_MAX else None


def rebuild_error(description: dict[str, Any]) -> BaseException:
    """Return a copy of the error that ``describe_error`` has described."""
    error = _create(description)
    for link in ("cause", "context"):
        if description[link] is not None:
            object.__setattr__(error, f"__{link}__", rebuild_error(description[link]))  # The class may be frozen.
    traceback = None
    for filename, name, line in reversed(description["frames"]):
        code = _get_frame.__code__.replace(co_filename=filename, co_name=name, co_qualname=name)
        traceback = TracebackType(traceback, FunctionType(code, {"inspect": inspect})(), -1, line or 0)
    return BaseException.with_traceback(error, traceback)


def _get_frame() -> FrameType | None:
    return inspect.currentframe()


def _create(description: dict[str, Any]) -> BaseException:
    """Create an error of the original class, or else of a class with its name that shows the same text."""
    module, name, text = description["module"], description["name"], description["text"]
    cls, members = _find_class(module, name), list(map(rebuild_error, description["members"]))
    args = [text, members] if members else description["args"]
    with suppress(TypeError):  # The class needs the original arguments.
        error = _allocate(cls, args, description)
        if type(error).__qualname__ == name and (members or safe_str(error) == text):
            return error
    namespace = {"__module__": module, "__qualname__": name}
    if members:
        return _allocate(type(name, (BaseExceptionGroup,), namespace), args, description)
    namespace["__str__"] = BaseException.__str__
    # A subclass must not appear in a registry of the application.
    if type(cls) is type and not [base for base in cls.__mro__[:-1] if "__init_subclass__" in vars(base)]:
        with suppress(TypeError):
            return _allocate(type(name, (cls,), namespace), [text], description)
    return _allocate(type(name, (Exception,), namespace), [text], description)


def _allocate(cls: type[BaseException], args: list[Any], description: dict[str, Any]) -> BaseException:
    """Bypass the class's own constructor, whose parameters may differ from ``args``."""
    bases = [each for each in cls.__mro__ if vars(builtins).get(each.__name__) is each]
    base: Any = bases[0]
    error: BaseException = base.__new__(cls, *args)
    with suppress(TypeError):  # `UnicodeDecodeError` needs bytes, and has its `args` nevertheless.
        base.__init__(error, *args)
    vars(error).update(description["attributes"])
    return error


def _find_class(module: str, name: str) -> type[BaseException]:
    """Return a class that this process has imported, or ``Exception``. A child imports a script under its name."""
    try:
        cls = attrgetter(name)(sys.modules.get(module) or sys.modules["__main__"])
    except AttributeError:
        return Exception
    return cls if isinstance(cls, type) and issubclass(cls, BaseException) else Exception
