"""Formats tracebacks exactly as ``traceback`` does, but each source location only once.

Placing the carets under a line requires parsing it, which costs more than the rest of a failed task. In an outage,
every task fails at the same few locations.
"""

from traceback import FrameSummary, StackSummary, TracebackException
from types import TracebackType
from typing import Any, Final

FRAMES_MAX: Final = 1_000
FRAME_CHARS_MAX: Final = 2_000
_texts: Final[dict[tuple[object, ...], str]] = {}


class _Stack(StackSummary):
    def format_frame_summary(self, frame_summary: FrameSummary, **options: Any) -> str:
        frame = frame_summary
        numbers = range(frame.lineno or 0, frame.end_lineno or 0)  # A file can change in any line of a statement.
        source = frame.line, *[FrameSummary(frame.filename, number + 1, "").line for number in numbers]
        key = frame.filename, frame.name, source, frame.lineno, frame.end_lineno, frame.colno, frame.end_colno
        if (text := _texts.get(key)) is None:
            text = super().format_frame_summary(frame, **options)
            if len(_texts) >= FRAMES_MAX:
                _texts.clear()
            if len(text) <= FRAME_CHARS_MAX:
                _texts[key] = text
        return text


def format_exception(error: BaseException, trace: TracebackType | None) -> list[str]:
    """Return the same parts as ``traceback.format_exception``."""
    summaries = [TracebackException(type(error), error, trace, compact=True)]
    for summary in summaries:  # The list grows during the loop.
        summary.stack = _Stack(summary.stack)
        summaries += filter(None, [summary.__cause__, summary.__context__, *(summary.exceptions or ())])
    return list(summaries[0].format())
