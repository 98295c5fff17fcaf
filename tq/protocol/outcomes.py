"""What became of attempts, within the bounds of the protocol: for all who report
it, workers and sessions of a client."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from tq import limits
from tq.errors import PayloadTooLarge
from tq.model.enums import COMPLETE, FAIL, FOLLOW, WAIT

Said = tuple[int, Any]
"""``(outcome, body)``."""
Item = list[Any]
"""``[id, fence, outcome, body]``: it with the task it is about."""

ITEM_BYTES: Final = 64  # of an outcome, besides its body
AWAITED_BYTES: Final = limits.KIB
"""What a task or group counts that an attempt waits for: more than it has, for what the broker does for each."""
BYTES_MAX: Final = limits.BATCH_BYTES_MAX - limits.KIB * 64  # of items in one request
CONTENT_TYPE: Final = f"it must be a string of at most {limits.CONTENT_TYPE_CHARS_MAX} characters"
CUT: Final = "\n… (truncated)"
TRACE_PARTS: Final = 4  # a quarter of the room is the traceback's, however long the message is
_CUT: Final = CUT.encode()

LOG_LINES_MAX: Final = 20
LOG_BYTES_MAX: Final = 4 * limits.KIB
LOG_HEAD: Final = "Last lines of its log:\n"
"""Begins a traceback that has them. A blank line ends them."""


def completed(content_type: str, result: bytes) -> Said:
    """Raises PayloadTooLarge."""
    if len(result) > limits.RESULT_BYTES_MAX:
        raise PayloadTooLarge.of("result", len(result), limits.RESULT_BYTES_MAX)
    return (COMPLETE, [content_type, result])


def failed(type_: str, message: str, trace: str, *, permanent: bool = False, retry_after_ms: int | None = None) -> Said:
    return (FAIL, [error_of(type_, message, trace), permanent, retry_after_ms])


def check_checkpoint(data: bytes) -> None:
    """Raises PayloadTooLarge."""
    if len(data) > limits.CHECKPOINT_BYTES_MAX:
        raise PayloadTooLarge.of("data", len(data), limits.CHECKPOINT_BYTES_MAX, "the checkpoint")


def fits_content_type(value: object) -> bool:
    return isinstance(value, str) and len(value) <= limits.CONTENT_TYPE_CHARS_MAX and sound(value) == value


def size_of(item: Item) -> int:
    """In a message, roughly."""
    _id, _fence, outcome, body = item
    if body.__class__ is not list:
        return ITEM_BYTES
    if outcome == COMPLETE:
        return ITEM_BYTES + len(body[1])
    if outcome == FOLLOW:
        return 2 * ITEM_BYTES
    if outcome == WAIT:
        return ITEM_BYTES + AWAITED_BYTES * len(body[0]) + limits.ID_BYTES * sum(map(len, body[3:]))
    return ITEM_BYTES + min(4 * sum(map(len, body[0])), limits.ERROR_TEXT_BYTES_MAX)


def fitting(sizes: Iterable[int]) -> int:
    """How many of the first items go into one request; at least one."""
    total = count = 0
    for size in sizes:
        total += size
        if total > BYTES_MAX and count:
            break
        count += 1
    return count


def error_of(type_: str, message: str, trace: str) -> list[str]:
    """``[type, message, traceback]`` within the bound. A long message loses its end, a long traceback its beginning,
    because it ends where the error was raised."""
    room = limits.ERROR_TEXT_BYTES_MAX
    kind = sound(type_[: limits.NAME_CHARS_MAX])
    room -= len(kind.encode())
    told, raw = sound(message[:room]).encode(), sound(trace[-room:]).encode()
    if len(message) > room or len(told) + len(raw) > room:
        most = room - min(len(raw), room // TRACE_PARTS)
        if len(told) > most or len(message) > room:
            told = told[: most - len(_CUT)].decode(errors="ignore").encode() + _CUT
    room -= len(told)
    if len(trace) > limits.ERROR_TEXT_BYTES_MAX or len(raw) > room:
        raw = _CUT[1:] + b"\n" + raw[max(0, len(raw) - room + len(_CUT)) :]
    return [kind, told.decode(), raw.decode(errors="ignore")]


def with_log(error: list[str], lines: Iterable[str]) -> list[str]:
    """The error with what its attempt has logged last, as far as there is room: above the traceback, as on a console.
    So everything that knows tracebacks shows it, of any version, and whoever looks for the place of an error finds it
    at the end."""
    kind, message, trace = error
    room = min(LOG_BYTES_MAX, limits.ERROR_TEXT_BYTES_MAX - sum(len(text.encode()) for text in error))
    room -= len(LOG_HEAD) + 1
    kept: list[str] = []
    for line in reversed(list(lines)):
        text = "  " + "\n    ".join(part for part in sound(line).splitlines() if part.strip()) + "\n"
        room -= len(text.encode())
        if room < 0:
            break
        kept.append(text)
    return [kind, message, f"{LOG_HEAD}{''.join(reversed(kept))}\n{trace}"] if kept else error


def without_log(trace: str) -> tuple[str, str]:
    """The last lines of the log, and the traceback, as ``with_log`` was given them."""
    if not trace.startswith(LOG_HEAD):
        return "", trace
    lines, _blank, rest = trace[len(LOG_HEAD) :].partition("\n\n")
    return "\n".join(line[2:] for line in lines.splitlines()), rest


def sound(text: str) -> str:
    """Without halves of surrogate pairs, which are no UTF-8: names of files have them, and JSON."""
    return text if text.isascii() else text.encode(errors="replace").decode()
