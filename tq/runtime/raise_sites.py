"""Finds the position that each function had reached when an exception passed through it."""

import dis
from collections.abc import Iterator
from types import FrameType, SimpleNamespace
from typing import cast

from tq.runtime.finally_blocks import is_in_finally


def frames_of(error: BaseException) -> Iterator[FrameType]:
    """Yield snapshots of the frames in a traceback, outermost first. The real frames have advanced since."""
    entry = error.__traceback__
    while entry is not None:
        code, names = entry.tb_frame.f_code, entry.tb_frame.f_globals
        snapshot = SimpleNamespace(f_code=code, f_globals=names, f_lasti=entry.tb_lasti, f_lineno=entry.tb_lineno)
        yield cast("FrameType", snapshot)
        entry = entry.tb_next


def replaces_context(error: BaseException) -> bool:
    """Return whether a ``raise`` statement has raised the error in the ``except`` block that has caught its context."""
    frames, context = list(frames_of(error)), error.__context__
    if not frames or context is None or context.__traceback__ is None:
        return False
    site = frames[-1]
    is_statement = dis.opname[site.f_code.co_code[site.f_lasti]] == "RAISE_VARARGS"
    return is_statement and site.f_code is context.__traceback__.tb_frame.f_code and not is_in_finally(site)
