"""Measures the cost of a call as the number of tq bytecodes that it executes, which is the same on every machine."""

import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import tq

PRODUCT = str(Path(tq.__file__).parent)
SIMULATOR = str(Path(PRODUCT, "sim"))


def count_bytecodes(call: Callable[[], object]) -> int:
    """Return the number of tq bytecodes that ``call`` executes, excluding those of the simulator."""
    count = 0

    def trace(frame: FrameType, event: str, _arg: Any) -> Any:
        nonlocal count
        if event == "call":
            path = frame.f_code.co_filename
            if not path.startswith(PRODUCT) or path.startswith(SIMULATOR):
                return None
            frame.f_trace = trace  # From Python 3.13, opcode events start immediately only if this is set first.
            frame.f_trace_opcodes = True
            frame.f_trace_lines = False
        elif event == "opcode":
            count += 1
        return trace

    # Python 3.12 enables opcode events only if some frame has requested them before the call to settrace().
    sys._getframe().f_trace_opcodes = True
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return count
