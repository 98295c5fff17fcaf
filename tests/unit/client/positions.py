"""Test support: injects an action at a chosen bytecode instruction of a call, using a trace function.

By default, only instructions in tq count. An injected exception simulates one from another thread or a signal.
"""

import dis
import gc
import os
import random
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from types import FrameType
from typing import Any

import tq

PACKAGE_DIR = os.path.dirname(tq.__file__)
SAMPLE_SIZE = int(os.environ.get("TQ_POSITIONS", "150"))
"""The maximum number of positions that are tried per call."""


class Interrupted(BaseException):
    """An exception that tq does not know, like the one from Ctrl-C."""


def inject_at(
    position: int,
    do: Callable[[], object],
    call: Callable[[], object],
    paths: tuple[str, ...] = (PACKAGE_DIR,),
    postpone: Callable[[FrameType], bool] = lambda _frame: False,
) -> int:
    """Call ``do`` at the given instruction of ``call``. Return the number of instructions that were traced.

    ``do`` moves to a later instruction while the current one is a no-op, or while ``postpone`` is true for its frame.
    Position 0 only counts the instructions.
    """
    seen = 0

    def trace(frame: FrameType, event: str, _arg: Any) -> Any:
        nonlocal seen
        if event == "call":
            code = frame.f_code
            if (
                not code.co_filename.startswith(paths) or code.co_name == "__del__"
            ):  # Exceptions in `__del__` are ignored.
                return None
            frame.f_trace_opcodes = True
            frame.f_trace_lines = False
        elif event == "opcode":
            seen += 1
            if 0 < position <= seen and not _is_at_no_op(frame) and not postpone(frame):
                sys.settrace(None)
                do()
        return trace

    # A collection would run other tests' finalizers in this thread. They would shift the positions, and Python ignores
    # an exception in them.
    was_collecting = gc.isenabled()
    gc.disable()
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
        if was_collecting:
            gc.enable()
    return seen


def _is_at_no_op(frame: FrameType) -> bool:
    # Python never raises an exception at these instructions, so its compiler may leave them outside a `try` block.
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("NOP", "NOT_TAKEN")


def in_own_thread(test: Callable[..., None]) -> Callable[..., None]:
    """Run a test in its own thread.

    An exception at an instruction where the interpreter never raises one can corrupt the thread's exception state.
    """

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(test, *args, **kwargs).result()

    return run


def interrupt() -> None:
    raise Interrupted


def sample_positions(call: Callable[[], object], seed: int) -> Iterator[int]:
    """Return the instruction positions of a call, or a random sample if there are many."""
    count = max(
        inject_at(0, interrupt, call) for _ in range(3)
    )  # Python 3.12 and later do not trace every instruction on the first run.
    assert count > 100
    every = range(1, count + 1)
    return iter(every if count <= SAMPLE_SIZE else sorted(random.Random(seed).sample(every, SAMPLE_SIZE)))
