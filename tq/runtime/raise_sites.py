"""Finds the position that each function had reached when an exception passed through it."""

from collections.abc import Iterator
from types import FrameType, SimpleNamespace
from typing import cast


def frames_of(error: BaseException) -> Iterator[FrameType]:
    """Yield snapshots of the frames in a traceback, outermost first. The real frames have advanced since."""
    entry = error.__traceback__
    while entry is not None:
        code, names = entry.tb_frame.f_code, entry.tb_frame.f_globals
        snapshot = SimpleNamespace(f_code=code, f_globals=names, f_lasti=entry.tb_lasti, f_lineno=entry.tb_lineno)
        yield cast("FrameType", snapshot)
        entry = entry.tb_next
