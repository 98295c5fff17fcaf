"""Detects a call whose result is discarded, which is how a forgotten ``await`` looks."""

from __future__ import annotations

from opcode import opmap
from types import FrameType
from typing import Final

_CACHE: Final = opmap["CACHE"]
_POP_TOP: Final = opmap["POP_TOP"]
_INSTRUCTION_BYTES: Final = 2


def is_result_discarded(caller: FrameType) -> bool:
    """Return whether the frame ``caller`` ignores the result of the call that it is currently making.

    That is the case if its next bytecode instruction is POP_TOP. The interpreter's inline cache slots after the call
    are skipped.
    """
    code = caller.f_code.co_code
    position = caller.f_lasti + _INSTRUCTION_BYTES
    while position < len(code) and code[position] == _CACHE:
        position += _INSTRUCTION_BYTES
    return position < len(code) and code[position] == _POP_TOP
