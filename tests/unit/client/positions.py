"""To do something at one instruction of a call: a thread's trace function sees each before it is run.

Only instructions of tq count. An exception that is raised there is one that another
thread, a signal or a time-out may raise.
"""

from __future__ import annotations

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
"""Positions of a call that are tried, where it has more."""


class Interrupted(BaseException):
    """As Ctrl-C: no error that tq could know."""


def inject_at(position: int, do: Callable[[], object], call: Callable[[], object]) -> int:
    """Call ``do`` at an instruction of ``call``; how many there were until then, or all."""
    seen = 0

    def trace(frame: FrameType, event: str, _arg: Any) -> Any:
        nonlocal seen
        if event == "call":
            code = frame.f_code
            if (
                not code.co_filename.startswith(PACKAGE_DIR) or code.co_name == "__del__"
            ):  # what that one raises goes nowhere
                return None
            frame.f_trace_opcodes = True
            frame.f_trace_lines = False
        elif event == "opcode":
            seen += 1
            if seen == position:
                sys.settrace(None)
                do()
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return seen


def in_own_thread(test: Callable[..., None]) -> Callable[..., None]:
    """On a thread of its own: an exception at an instruction where the interpreter itself never raises one may leave
    the thread with an error "being handled" for good."""

    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(test, *args, **kwargs).result()

    return run


def interrupt() -> None:
    raise Interrupted


def sample_positions(call: Callable[[], object], seed: int) -> Iterator[int]:
    """The positions of a call; if they are many, some of them by chance."""
    count = max(
        inject_at(0, interrupt, call) for _ in range(3)
    )  # Python 3.12 and later show not all of them the first time
    assert count > 100
    every = range(1, count + 1)
    return iter(every if count <= SAMPLE_SIZE else sorted(random.Random(seed).sample(every, SAMPLE_SIZE)))
