"""The error of an attempt: ``[type, message, traceback]``, ERROR_TEXT_BYTES_MAX in all.

Theory. ``cut`` is what the log does to an error that is too long, and every node must do the same to it, older ones
too: the type has 1 KiB, the message a quarter, the traceback the rest. So a long message lost its end where nothing
else needed the room. Therefore whoever writes the log lays an error out before (``laid``), so that nothing is left to
cut: what of the message is beyond its share stands before the traceback, behind a mark that says how long it is.
Whoever reads it puts it together again (``whole``). An older node shows it as it stands, all there.

Rejected: another rule for newer entries. An error is no reason to end the way back to an older version, nor may
it be refused while there are older nodes.
"""

from __future__ import annotations

import re
from typing import Final

from tq import limits

TRUNCATION_MARK: Final = " [cut]"
_BYTES_MAX: Final = limits.ERROR_TEXT_BYTES_MAX
_TYPE_BYTES: Final = limits.KIB
_MESSAGE_BYTES: Final = _BYTES_MAX // 4
_OVERFLOW_MARK: Final = "[the message goes on for {} characters]\n"
_OVERFLOW_PATTERN: Final = re.compile(re.escape(_OVERFLOW_MARK).replace(r"\{\}", r"(\d{1,5})"))
_OVERFLOW_MARK_BYTES: Final = len(_OVERFLOW_MARK) + 5


def truncate_error(error: list[str]) -> list[str]:
    """Long messages lose their end, long tracebacks their beginning, because the frames that matter come last."""
    if _is_short(error):
        return error
    kind, message, traceback = error
    kind, message = _keep_start(kind, _TYPE_BYTES), _keep_start(message, _MESSAGE_BYTES)
    return [kind, message, _keep_end(traceback, _BYTES_MAX - len(kind.encode()) - len(message.encode()))]


def pack_error(error: list[str]) -> list[str]:
    """The same as ``cut``, but a message may have what the traceback does not need."""
    kind, message, traceback = error
    if _is_short(error) or len(message.encode()) <= _MESSAGE_BYTES:
        return error
    kind = _keep_start(kind, _TYPE_BYTES)
    room = _BYTES_MAX - len(kind.encode()) - _OVERFLOW_MARK_BYTES
    message = _keep_start(message, max(_MESSAGE_BYTES, room - len(traceback.encode())))
    share = message.encode()[:_MESSAGE_BYTES].decode(errors="ignore")
    rest = message[len(share) :]
    return [kind, share, _OVERFLOW_MARK.format(len(rest)) + rest + traceback if rest else traceback]


def unpack_error(error: list[str]) -> list[str]:
    """What ``laid`` was given."""
    kind, message, traceback = error
    mark = _OVERFLOW_PATTERN.match(traceback)
    if mark is None:
        return error
    end = mark.end() + int(mark[1])
    return [kind, message + traceback[mark.end() : end], traceback[end:]]


def _is_short(error: list[str]) -> bool:
    return sum(map(len, error)) * 4 <= _BYTES_MAX


def _keep_start(text: str, room: int) -> str:
    raw = text.encode()
    return text if len(raw) <= room else raw[: room - len(TRUNCATION_MARK)].decode(errors="ignore") + TRUNCATION_MARK


def _keep_end(text: str, room: int) -> str:
    raw = text.encode()
    return (
        text
        if len(raw) <= room
        else TRUNCATION_MARK + raw[len(raw) - room + len(TRUNCATION_MARK) :].decode(errors="ignore")
    )
