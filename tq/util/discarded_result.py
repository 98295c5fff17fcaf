"""Detects a call whose result is discarded, which is how a forgotten ``await`` looks."""

from __future__ import annotations

from opcode import opmap
from types import FrameType
from typing import Final

_CACHE: Final = opmap["CACHE"]
_POP_TOP: Final = opmap["POP_TOP"]
_INSTRUCTION_BYTES: Final = 2


def is_result_discarded(caller: FrameType) -> bool:
    """Return whether the call that ``caller`` is making is a statement of its own."""
    code = caller.f_code.co_code
    position = caller.f_lasti + _INSTRUCTION_BYTES
    while position < len(code) and code[position] == _CACHE:
        position += _INSTRUCTION_BYTES
    return position < len(code) and code[position] == _POP_TOP
