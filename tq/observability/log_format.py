"""Rendering of one log line, as text or as JSON.

The values of a line come from applications and from the data that they process. Rendering therefore never raises, and
a value can neither replace a field of the line, nor begin another line, nor control a terminal.
"""

import json
import logging
import math
import re
import sys
from collections.abc import Collection, Mapping
from typing import Any, Final

lazy import structlog  # tq-client does not install it.

from tq.observability.tracebacks import format_exception
from tq.util.shell_quote import COLOUR, escape_controls

Values = dict[str, Any]

EXTRA: Final = "extra_"
"""The prefix of an application's value whose name the line itself uses."""
RECORD_FIELDS: Final = frozenset({"event", "level", "logger", "timestamp", "exception", "exc_info", "stack"})
RECORD_ATTRIBUTES: Final = frozenset({*vars(logging.makeLogRecord({})), "message", "asctime"})
FORMATTED: Final = "_formatted"
"""The key of a line's complete text, if the application's own formatter or renderer produced it."""
DEPTH_MAX: Final = 50
"""In JSON, containers that are nested deeper than this are written as their ``repr``."""

_LIKE_A_NEW_ENTRY: Final = re.compile(r"\n(?!    )(?=[^\w\n]*\d{4}-\d\d-\d\d)")
_LEVEL_COLOURS: Final = (31, ("critical", "exception", "error")), (33, ("warn", "warning")), (32, ("info", "debug"))
_NEEDS_QUOTES: Final = re.compile(r"""[ ="']""")
_INDENTED: Final = "\n    "
_STANDARD_FORMATTER: Final = logging.Formatter()


class Line(str):
    """A line that is ready to be written, with the values that it was rendered from."""

    __slots__ = ("values",)
    values: Values

    @classmethod
    def of(cls, text: str, values: Values) -> Line:
        """Return the rendered ``text`` as a string that also carries the ``values`` that it was rendered from."""
        line = cls(text)
        line.values = values
        return line


def escape_entry(text: str, *, keep_colours: bool = False) -> str:
    """Escape the control characters in a log entry of several lines.

    A later line that starts with a date could be mistaken for a new log entry, so it is indented.
    """
    if text.isprintable():
        return text
    return _LIKE_A_NEW_ENTRY.sub(_INDENTED, escape_controls(text, keep_colours=keep_colours))


def safe_repr(value: object) -> str:
    """Return ``repr(value)``, or a placeholder if that raises."""
    try:
        return repr(value)
    except Exception as error:  # noqa: BLE001 - the application's __repr__
        return f"<{type(value).__name__}: repr() raised {type(error).__name__}>"


def safe_str(value: object) -> str:
    """Return ``str(value)``, or a placeholder if that raises."""
    try:
        return str(value)
    except Exception as error:  # noqa: BLE001 - the application's __str__
        return f"<{type(value).__name__}: str() raised {type(error).__name__}>"


def parse_json_line(line: str) -> Values | None:
    """Return the JSON object in ``line``, or None if it holds anything else."""
    if not line.lstrip().startswith("{"):
        return None
    try:
        values: Values = json.loads(line)
    except ValueError, RecursionError:
        return None
    return values


def rename_clashing_keys(values: Mapping[Any, Any], taken: Collection[str]) -> Values:
    """Return ``values`` with string keys, adding the prefix ``extra_`` to each name that is in ``taken``.

    The prefix is repeated until the name collides with no other key, so no value is lost.
    """
    if set(map(type, values)) <= {str} and values.keys().isdisjoint(taken):
        return dict(values)
    result: Values = {}
    for key, value in values.items():
        name = key if isinstance(key, str) else safe_str(key)
        while name in taken or name in result or (name != key and name in values):
            name = EXTRA + name
        result[name] = value
    return result


def with_fields(values: Mapping[str, Any], fields: Mapping[str, str]) -> Values:
    """Return a log line's ``values`` together with the ``fields`` that tq adds.

    If the application has logged a different value under one of the same names, that value is kept with the prefix
    ``extra_``.
    """
    if values.keys().isdisjoint(fields):
        return {**fields, **rename_clashing_keys(values, ())}
    # Drop the application's values that merely repeat one of tq's fields.
    others = {name: value for name, value in values.items() if not (type(value) is str and fields.get(name) == value)}
    return {**fields, **rename_clashing_keys(others, fields)}


def error_of(values: Mapping[str, Any]) -> BaseException | None:
    """Return the exception that a line's ``exc_info`` refers to."""
    error = values.get("exc_info")
    # `exc_info` is an exception, a (type, exception, traceback) tuple, or True for the exception being handled.
    if isinstance(error, tuple):
        error = error[1] if len(error) > 1 else None
    elif isinstance(error, int) and error:
        error = sys.exception()
    return error if isinstance(error, BaseException) else None


def values_of(record: logging.LogRecord) -> Values:
    """Convert a standard ``logging`` record to the dictionary of named values that the renderers take.

    Raises if the record's format string does not fit its arguments.
    """
    attributes = {} if RECORD_ATTRIBUTES.issuperset(vars(record)) else vars(record)
    extra = {name: value for name, value in attributes.items() if name not in RECORD_ATTRIBUTES}
    if isinstance(record.msg, Line) and not record.args:
        values = dict(record.msg.values)
    elif isinstance(record.msg, dict) and "_logger" in extra:  # structlog's `wrap_for_formatter`
        values = dict(record.msg)
    else:
        # A library such as structlog may have coloured the message, and its codes would be escaped.
        message = COLOUR.sub("", record.getMessage())
        values = {"event": message, **rename_clashing_keys(extra, RECORD_FIELDS)}
    values |= {"level": record.levelname.lower(), "logger": record.name}
    # A filter redacts a traceback by setting `exc_text`, which is also where formatters cache the original.
    if record.exc_text and not (
        record.exc_info and record.exc_text == _STANDARD_FORMATTER.formatException(record.exc_info)
    ):
        values["exception"] = record.exc_text
    elif record.exc_info:
        values["exc_info"] = record.exc_info
    if record.stack_info:
        values["stack_info"] = record.stack_info
    return values


class JsonRenderer:
    """Renders a line as one JSON object."""

    def __init__(self) -> None:

        self._frames = structlog.tracebacks.ExceptionDictTransformer(show_locals=False)

    def __call__(self, values: Mapping[str, Any]) -> str:
        """Render the values, with any exception as a structured traceback. Unencodable values become strings."""
        error = error_of(values)
        # The traceback goes under "exception", so an application's value with that name is renamed.
        line = rename_clashing_keys(values, () if error is None else ("exception",))
        line.pop("exc_info", None)
        if error is not None:
            line["exception"] = self._describe_error(error)
        try:
            return json.dumps(line, default=_substitute, allow_nan=False)
        except Exception:  # noqa: BLE001 - keys that are not strings, NaN, cycles, or the application's methods
            # Replace the offending parts with strings. The empty tuple means that the value has no enclosing container.
            return json.dumps({name: _make_encodable(value, ()) for name, value in line.items()})

    def _describe_error(self, error: BaseException) -> object:
        try:
            return self._frames((type(error), error, error.__traceback__))
        except Exception:  # noqa: BLE001 - an exception with unusual attributes
            return safe_repr(error)


def _substitute(value: Any) -> object:
    """Return what JSON shows for an object that it cannot encode. ``__structlog__`` is structlog's convention."""
    return value.__structlog__() if hasattr(type(value), "__structlog__") else safe_repr(value)


def _make_encodable(value: Any, parents: tuple[int, ...]) -> object:
    """Return ``value`` with every part that JSON cannot encode replaced by a string.

    ``parents`` holds the ids of the enclosing containers, to detect cycles and excessive nesting.
    """
    try:
        if isinstance(value, (dict, list, tuple)):
            if id(value) in parents or len(parents) >= DEPTH_MAX:
                return safe_repr(value)
            parents = (*parents, id(value))
            if isinstance(value, dict):
                return {name: _make_encodable(item, parents) for name, item in rename_clashing_keys(value, ()).items()}
            return [_make_encodable(item, parents) for item in value]
        if isinstance(value, float) and not math.isfinite(value):
            return repr(value)
        return json.loads(json.dumps(value, default=_substitute, allow_nan=False))
    except Exception:  # noqa: BLE001 - the application's methods, or a container that another thread is changing
        return safe_repr(value)


class TextRenderer:
    """Renders a line for people to read, in the layout of structlog's much slower ``ConsoleRenderer``."""

    def __init__(self, *, colours: bool) -> None:
        def style(code: int) -> str:
            return f"\x1b[{code}m" if colours else ""

        reset, bright, dim, blue, magenta, cyan = map(style, (0, 1, 2, 34, 35, 36))
        logger = f"[{reset}{bright}{blue}{{}}{reset}]{reset}"
        self._level_styles = {level: style(code) + bright for code, levels in _LEVEL_COLOURS for level in levels}
        # The first argument of each template is the value, and the second is the style of a level.
        self._columns = {
            "timestamp": f"{dim}{{}}{reset}",
            "level": f"[{{1}}{{0:9}}{reset}]",
            "event": f"{bright}{{:30}}{reset}",
            "logger": logger,
            "logger_name": logger,
        }
        self._field = f"{cyan}{{}}{reset}={magenta}{{}}{reset}"

    def __call__(self, values: Mapping[str, Any]) -> str:
        """Render the values as one line, with any stack or traceback indented below it. Controls are escaped."""
        rest = dict(values)
        below = [rest.pop(name) for name in ("stack_info", "stack", "exception") if isinstance(rest.get(name), str)]
        if rest.pop("exc_info", None) is not None and (error := error_of(values)) is not None:
            below.append("".join(format_exception(error, error.__traceback__)).rstrip("\n"))
        parts = []
        for name, template in self._columns.items():
            if name in rest:
                text = indent(safe_str(rest.pop(name)))
                parts.append(template.format(text, self._level_styles.get(text, "")))
        for name, value in sorted(rename_clashing_keys(rest, ("stack", "exception")).items()):
            is_word = isinstance(value, str) and value.isprintable() and not _NEEDS_QUOTES.search(value)
            parts.append(self._field.format(indent(name), str.__str__(value) if is_word else indent(safe_repr(value))))
        head = " ".join(parts).rstrip(" ")
        return head + indent("\n" + "\n".join(below)) if below else head


def indent(text: str) -> str:
    """Escape control characters and indent continuation lines, so that a value cannot imitate a new log entry."""
    return text if text.isprintable() else escape_controls(text).replace("\n", _INDENTED)
