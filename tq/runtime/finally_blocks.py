"""Finds the instructions of a function that belong to a ``finally`` block.

Python compiles such a block once as an exception handler, and again for each way to leave ``try`` without an exception.
Only the handler is recognizable, but all copies have the same source positions.
"""

import dis
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Final

_CODE_UNIT_BYTES: Final = 2
_OTHER_HANDLER_STARTS: Final = ("POP_TOP", "WITH_EXCEPT_START")  # Those of a bare `except` and of `with`.
_MATCHES: Final = ("CHECK_EXC_MATCH", "CHECK_EG_MATCH")


def is_in_finally(frame: FrameType) -> bool:
    code = frame.f_code
    return bool(code.co_exceptiontable) and frame.f_lasti in _find_offsets(code)


@lru_cache(maxsize=1_024)
def _find_offsets(code: CodeType) -> frozenset[int]:
    bytecode = dis.Bytecode(code)
    targets = {
        offset: entry.target
        for entry in bytecode.exception_entries  # type: ignore[attr-defined]
        for offset in range(entry.start, entry.end, _CODE_UNIT_BYTES)
    }
    instructions = list(bytecode)
    handlers = {each.offset for each in instructions if each.opname == "PUSH_EXC_INFO"}
    # A handler's body has a handler of its own, which restores the previous exception, and so identifies that body.
    bodies = {
        targets.get(first.offset)
        for first, second in pairwise(instructions)
        if first.offset in handlers and second.opname not in _OTHER_HANDLER_STARTS
    } - {targets.get(each.offset) for each in instructions if each.opname in _MATCHES}

    def is_in_body(offset: int) -> bool:
        while offset in targets:
            if (offset := targets[offset]) in bodies:
                return True
            if offset in handlers:  # The instruction is in the `try` or `with` block of this handler, not in its body.
                offset = targets[offset]
        return False

    positions = {each.positions for each in instructions if each.line_number is not None and is_in_body(each.offset)}
    return frozenset(unit * _CODE_UNIT_BYTES for unit, each in enumerate(code.co_positions()) if each in positions)
