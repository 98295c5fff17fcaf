"""Captures an attempt's last log lines, which are stored with its error, and limits its logging rate.

At most ``LINES_MAX`` lines are written in each ``WINDOW_MS``, as journald does for a service. The worker logs how many
were dropped.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any, ClassVar, Final

from tq.observability.log_format import FORMATTED, error_of, escape_entry, safe_repr, safe_str
from tq.protocol.outcomes import LOG_LINES_MAX
from tq.util.redact import mask_secrets
from tq.util.shell_quote import COLOUR

WINDOW_MS: Final = 30_000
LINES_MAX: Final = 10_000
LINE_CHARS_MAX: Final = 500
VALUE_CHARS_MAX: Final = 100
_RESERVED_FIELDS: Final = ("event", "level", "logger", "timestamp", "exc_info", "exception", "stack_info")
_DAY_S: Final = 86_400


class LogCapture:
    """The last log lines and the rate limit of one attempt.

    It is safe to use from any thread, although concurrent calls can make the count slightly too low.
    """

    __slots__ = ("_count", "_last_lines", "_window_start_ms", "dropped")
    is_stored: ClassVar[bool] = False  # Whether the task has `store_log=True`.

    def __init__(self) -> None:
        self._last_lines: deque[str] = deque(maxlen=LOG_LINES_MAX)
        self.dropped = 0  # Lines that the rate limit has dropped since `take_dropped`.
        self._count = 0  # Lines logged in the current rate limit window.
        self._window_start_ms = 0

    def admit(self, now_ms: int) -> bool:
        """Count a line, and return whether the rate limit allows it to be written."""
        # Start a new window when the current one has ended, or when the clock has moved backwards.
        if not 0 <= now_ms - self._window_start_ms < WINDOW_MS:
            self._window_start_ms, self._count = now_ms, 0
        self._count += 1
        if self._count <= LINES_MAX:
            return True
        self.dropped += 1
        return False

    def keep(self, now_ms: int, fields: Mapping[str, Any]) -> str:
        """Keep a line and return its text. It is rendered now, because the task may change the values later."""
        line = render_line(now_ms, fields, keeps_end=self.is_stored)
        self._last_lines.append(line)
        return line

    def warn(self, reason: str) -> None:
        """Report that lines are missing, if the task's author has asked for them."""

    def lines(self) -> list[str]:
        return list(self._last_lines)

    def take_dropped(self) -> int:
        """Return how many lines were dropped since the last call."""
        count, self.dropped = self.dropped, 0
        return count


def render_line(now_ms: int, fields: Mapping[str, Any], *, keeps_end: bool) -> str:
    """Return the text to store for a record: masked, escaped and at most ``LINE_CHARS_MAX`` characters long.

    A message's later lines are indented, so that they cannot imitate a record. With ``keeps_end``, a long record loses
    its middle, so that it still shows the logged error, or else its last line.
    """
    if isinstance(text := fields.get(FORMATTED), str):
        message = safe_str(fields.get("event", "")).rstrip("\n")
        text = COLOUR.sub("", text.replace(message, _indent(message), 1))
    else:
        text = _indent(_format_fields(now_ms, fields).rstrip("\n"))
    text = mask_secrets(text).rstrip("\n")  # A part of a secret might not be recognized.
    start = _find_end(text, error_of(fields)) if keeps_end else 0
    head, end = _escape_start(text[:start]), _escape_start(text[start:])
    if len(head) + len(end) > LINE_CHARS_MAX:
        short_end = _truncate(end, LINE_CHARS_MAX // 2)
        if len(head) > (head_chars := LINE_CHARS_MAX - len(short_end) - 1):
            return f"{head[:head_chars]}…{short_end}"
    return _truncate(head + end, LINE_CHARS_MAX)


def _find_end(text: str, error: BaseException | None) -> int:
    # The error's name is not on the last line if it belongs to a group, or if its message has several lines.
    named_at = -1 if error is None else text.rfind(f"{type(error).__name__}:")
    if named_at < 0:
        return max(0, text.rfind("\n"))
    return max(0, text.rfind(" ", 0, named_at), text.rfind("\n", 0, named_at))


def _escape_start(text: str) -> str:
    return escape_entry(text[: LINE_CHARS_MAX + 1])


def _indent(text: str) -> str:
    return text.replace("\n", "\n    ")


def _format_fields(now_ms: int, fields: Mapping[str, Any]) -> str:
    """Return a line such as ``12:03:04.123 warning shop: slow order=7``, with the time in UTC."""
    seconds = now_ms // 1000 % _DAY_S
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{now_ms % 1000:03}"
    logger = f" {safe_str(fields['logger'])}:" if "logger" in fields else ""
    parts = [f"{clock} {safe_str(fields.get('level', 'info'))}{logger} {safe_str(fields.get('event', ''))}"]
    for name, value in fields.items():
        if name not in _RESERVED_FIELDS and not name.startswith("_"):
            is_plain = isinstance(value, str) and value.isprintable() and " " not in value
            parts.append(f"{name}={_truncate(mask_secrets(value if is_plain else safe_repr(value)), VALUE_CHARS_MAX)}")
    # Append a summary of the logged exception. If it is already a formatted traceback, use its last line.
    error = error_of(fields)
    if error is not None:
        parts.append(f"({type(error).__name__}: {safe_str(error)})")
    elif "exception" in fields:
        last_line = safe_str(fields["exception"]).rstrip().rpartition("\n")[2]
        parts.append(f"({last_line})")
    return " ".join(parts)


def _truncate(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else f"{text[: chars_max - 1]}…"
