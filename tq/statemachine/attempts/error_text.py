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

CUT_MARK: Final = " [cut]"
_BYTES_MAX: Final = limits.ERROR_TEXT_BYTES_MAX
_TYPE_BYTES: Final = limits.KIB
_MESSAGE_BYTES: Final = _BYTES_MAX // 4
_MARK: Final = "[the message goes on for {} characters]\n"
_MARKED: Final = re.compile(re.escape(_MARK).replace(r"\{\}", r"(\d{1,5})"))
_MARK_BYTES: Final = len(_MARK) + 5


def cut(error: list[str]) -> list[str]:
    """Long messages lose their end, long tracebacks their beginning, because the frames that matter come last."""
    if _is_short(error):
        return error
    kind, message, traceback = error
    kind, message = _head(kind, _TYPE_BYTES), _head(message, _MESSAGE_BYTES)
    return [kind, message, _tail(traceback, _BYTES_MAX - len(kind.encode()) - len(message.encode()))]


def laid(error: list[str]) -> list[str]:
    """The same as ``cut``, but a message may have what the traceback does not need."""
    kind, message, traceback = error
    if _is_short(error) or len(message.encode()) <= _MESSAGE_BYTES:
        return error
    kind = _head(kind, _TYPE_BYTES)
    room = _BYTES_MAX - len(kind.encode()) - _MARK_BYTES
    message = _head(message, max(_MESSAGE_BYTES, room - len(traceback.encode())))
    share = message.encode()[:_MESSAGE_BYTES].decode(errors="ignore")
    rest = message[len(share) :]
    return [kind, share, _MARK.format(len(rest)) + rest + traceback if rest else traceback]


def whole(error: list[str]) -> list[str]:
    """What ``laid`` was given."""
    kind, message, traceback = error
    mark = _MARKED.match(traceback)
    if mark is None:
        return error
    end = mark.end() + int(mark[1])
    return [kind, message + traceback[mark.end() : end], traceback[end:]]


def _is_short(error: list[str]) -> bool:
    return sum(map(len, error)) * 4 <= _BYTES_MAX


def _head(text: str, room: int) -> str:
    raw = text.encode()
    return text if len(raw) <= room else raw[: room - len(CUT_MARK)].decode(errors="ignore") + CUT_MARK


def _tail(text: str, room: int) -> str:
    raw = text.encode()
    return text if len(raw) <= room else CUT_MARK + raw[len(raw) - room + len(CUT_MARK) :].decode(errors="ignore")
