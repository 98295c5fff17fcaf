"""What became of attempts, within the bounds of the protocol: for all who report
it, workers and sessions of a client."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from tq import limits
from tq.errors import PayloadTooLarge
from tq.model.enums import COMPLETE, FAIL, FOLLOW, WAIT

AttemptOutcome = tuple[int, Any]
"""``(outcome, body)``."""
OutcomeItem = list[Any]
"""``[id, fence, outcome, body]``: it with the task it is about."""

ITEM_BYTES: Final = 64  # of an outcome, besides its body
AWAITED_BYTES: Final = limits.KIB
"""What a task or group counts that an attempt waits for: more than it has, for what the broker does for each."""
BYTES_MAX: Final = limits.BATCH_BYTES_MAX - limits.KIB * 64  # of items in one request
CONTENT_TYPE_RULE: Final = f"it must be a string of at most {limits.CONTENT_TYPE_CHARS_MAX} characters"
TRUNCATION_MARK: Final = "\n… (truncated)"
TRACEBACK_SHARE_DIVISOR: Final = 4  # a quarter of the room is the traceback's, however long the message is
_TRUNCATION_BYTES: Final = TRUNCATION_MARK.encode()

LOG_LINES_MAX: Final = 20
LOG_BYTES_MAX: Final = 4 * limits.KIB
LOG_HEADER: Final = "Last lines of its log:\n"
"""Begins a traceback that has them. A blank line ends them."""


def build_completion(content_type: str, result: bytes) -> AttemptOutcome:
    """Raises PayloadTooLarge."""
    if len(result) > limits.RESULT_BYTES_MAX:
        raise PayloadTooLarge.of("result", len(result), limits.RESULT_BYTES_MAX)
    return (COMPLETE, [content_type, result])


def build_failure(
    type_: str, message: str, trace: str, *, permanent: bool = False, retry_after_ms: int | None = None
) -> AttemptOutcome:
    return (FAIL, [build_error(type_, message, trace), permanent, retry_after_ms])


def check_checkpoint(data: bytes) -> None:
    """Raises PayloadTooLarge."""
    if len(data) > limits.CHECKPOINT_BYTES_MAX:
        raise PayloadTooLarge.of("data", len(data), limits.CHECKPOINT_BYTES_MAX, "the checkpoint")


def is_valid_content_type(value: object) -> bool:
    return isinstance(value, str) and len(value) <= limits.CONTENT_TYPE_CHARS_MAX and replace_surrogates(value) == value


def estimate_size(item: OutcomeItem) -> int:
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


def count_fitting(sizes: Iterable[int]) -> int:
    """How many of the first items go into one request; at least one."""
    total = count = 0
    for size in sizes:
        total += size
        if total > BYTES_MAX and count:
            break
        count += 1
    return count


def build_error(type_: str, message: str, trace: str) -> list[str]:
    """``[type, message, traceback]`` within the bound. A long message loses its end, a long traceback its beginning,
    because it ends where the error was raised."""
    room = limits.ERROR_TEXT_BYTES_MAX
    kind = replace_surrogates(type_[: limits.NAME_CHARS_MAX])
    room -= len(kind.encode())
    told, raw = replace_surrogates(message[:room]).encode(), replace_surrogates(trace[-room:]).encode()
    if len(message) > room or len(told) + len(raw) > room:
        most = room - min(len(raw), room // TRACEBACK_SHARE_DIVISOR)
        if len(told) > most or len(message) > room:
            told = told[: most - len(_TRUNCATION_BYTES)].decode(errors="ignore").encode() + _TRUNCATION_BYTES
    room -= len(told)
    if len(trace) > limits.ERROR_TEXT_BYTES_MAX or len(raw) > room:
        raw = _TRUNCATION_BYTES[1:] + b"\n" + raw[max(0, len(raw) - room + len(_TRUNCATION_BYTES)) :]
    return [kind, told.decode(), raw.decode(errors="ignore")]


def attach_log(error: list[str], lines: Iterable[str]) -> list[str]:
    """The error with what its attempt has logged last, as far as there is room: above the traceback, as on a console.
    So everything that knows tracebacks shows it, of any version, and whoever looks for the place of an error finds it
    at the end."""
    kind, message, trace = error
    room = min(LOG_BYTES_MAX, limits.ERROR_TEXT_BYTES_MAX - sum(len(text.encode()) for text in error))
    room -= len(LOG_HEADER) + 1
    kept: list[str] = []
    for line in reversed(list(lines)):
        text = "  " + "\n    ".join(part for part in replace_surrogates(line).splitlines() if part.strip()) + "\n"
        room -= len(text.encode())
        if room < 0:
            break
        kept.append(text)
    return [kind, message, f"{LOG_HEADER}{''.join(reversed(kept))}\n{trace}"] if kept else error


def split_log(trace: str) -> tuple[str, str]:
    """The last lines of the log, and the traceback, as ``with_log`` was given them."""
    if not trace.startswith(LOG_HEADER):
        return "", trace
    lines, _blank, rest = trace[len(LOG_HEADER) :].partition("\n\n")
    return "\n".join(line[2:] for line in lines.splitlines()), rest


def replace_surrogates(text: str) -> str:
    """Without halves of surrogate pairs, which are no UTF-8: names of files have them, and JSON."""
    return text if text.isascii() else text.encode(errors="replace").decode()
