"""The stored value that holds the end of a task's log (``store_log=True``).

Its text is the number of dropped lines, followed by the remaining lines, and the task's codec encodes that text. Tasks
without the option may use the same name for a value of their own, so only the content type identifies a log.
"""

import json
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from tq.model.task_spec import JSON

LOG_VALUE: Final = "tq.log"
LOG_TYPE_PREFIX: Final = "application/vnd.tq.log;codec="  # The codec's content type follows.


class LogTail(NamedTuple):
    """The last lines of a log. ``dropped`` is the number of lines that preceded them."""

    dropped: int
    lines: list[str]


def is_log(content_type: str) -> bool:
    """Return whether a stored value with this content type is a log."""
    return content_type.startswith(LOG_TYPE_PREFIX)


def to_text(dropped: int, lines: Iterable[str]) -> str:
    return "\n".join([str(dropped), *lines])


def _from_text(text: object) -> LogTail:
    """Parse the result of ``to_text``. Raises ``ValueError`` for anything else."""
    if not isinstance(text, str) or not (parts := text.split("\n"))[0].isdecimal():
        raise ValueError("the decoded value is not a log")
    return LogTail(int(parts[0]), parts[1:])


def decode_log(codec: Any, data: bytes, content_type: str) -> LogTail:
    """Decode a log with its task's codec."""
    return _from_text(codec.decode(data, content_type.removeprefix(LOG_TYPE_PREFIX), str))


def decode_plain(data: bytes, content_type: str) -> LogTail | None:
    """Decode a log without the task's codec, or return None if that is impossible."""
    try:
        return _from_text(json.loads(data)) if content_type == LOG_TYPE_PREFIX + JSON else None
    except ValueError, RecursionError:
        return None
