"""Recognizes, from its innermost frame, a thread that is waiting for a lock or for an item of a pool.

A thread that blocks in C has no frame for that call, so the instruction that made the call identifies it. Waits for
work to finish, such as ``Event.wait``, ``Thread.join`` and ``Future.result``, do not count. Neither do sleeps and I/O.
"""

import dis
import enum
import itertools
import logging
import queue
import sys
import threading
from types import FrameType
from typing import Final

from tq.runtime.capability import Capability
from tq.runtime.frames import argument_of, caller_frame, frames_from, module_of

_CONDITION_WAITS: Final = (threading.Condition.wait.__code__, threading.Condition.wait_for.__code__)
_POOL_WAITS: Final = (queue.Queue.get.__code__, queue.Queue.put.__code__, threading.Semaphore.acquire.__code__)
_RUNTIME_PACKAGES: Final = sys.stdlib_module_names | {"tq", "trio", "anyio", "__main__"}


class LockWait(enum.Enum):
    """The kind of a wait."""

    MUTEX = enum.auto()  # For a lock that guards a block of code. No thread waits like this while it is idle.
    RESOURCE = enum.auto()  # For a semaphore, a queue, or a lock that may serve as a signal.


def find_lock_wait(frame: FrameType) -> LockWait | None:
    """Return the kind of wait in which a thread is, given its innermost frame and that it is not running."""
    return _classify(frame) if LOCK_WAITS.is_available() else None


def waits_for_thread(frame: FrameType) -> bool:
    """Return whether a thread, given its innermost frame, is in a wait that only another thread can end."""
    if module_of(frame) == "concurrent.futures.thread":  # An idle thread of a pool waits for its next job.
        return LOCK_WAITS.is_available() and _called_method(frame) == "get"
    for caller in itertools.takewhile(lambda each: module_of(each) == "threading", frames_from(frame)):
        for wait in (threading.Condition.wait, threading.Thread.join):
            if caller.f_code is wait.__code__:
                return argument_of(caller, wait, "timeout") is None
    return False


def holds_log_handler(holder: FrameType, waiter: FrameType) -> bool:
    """Return whether one thread is emitting a record with the log handler whose lock another thread is waiting for."""
    handle = logging.Handler.handle
    waits = itertools.takewhile(lambda frame: module_of(frame) == "logging", frames_from(waiter))
    wanted = next((argument_of(frame, handle, "self") for frame in waits if frame.f_code is handle.__code__), None)
    return wanted is not None and any(
        caller.f_code is handle.__code__
        and callee.f_code.co_name == "emit"
        and argument_of(caller, handle, "self") is wanted
        for callee, caller in itertools.pairwise(frames_from(holder))
    )


def instruction_of(frame: FrameType) -> int:
    """Return a number that identifies the instruction that the frame is executing."""
    return frame.f_lasti if LOCK_WAITS.is_available() else frame.f_lineno


def is_application_frame(frame: FrameType) -> bool:
    """Return whether the frame runs the application or one of its libraries, rather than tq or the standard library."""
    return _package_of(frame) not in _RUNTIME_PACKAGES


def _package_of(frame: FrameType) -> str:
    return module_of(frame).partition(".")[0]


def _classify(frame: FrameType) -> LockWait | None:
    if frame.f_code in _CONDITION_WAITS:
        while frame.f_code in _CONDITION_WAITS and frame.f_back is not None:
            frame = frame.f_back
        return LockWait.RESOURCE if frame.f_code in _POOL_WAITS or is_application_frame(frame) else None
    method = _called_method(frame)
    package = _package_of(frame)
    if package == "multiprocessing":  # Another process may hold the lock.
        return None
    if method == "__enter__" or (method == "acquire" and package in ("logging", "importlib", "_frozen_importlib")):
        return LockWait.MUTEX
    return LockWait.RESOURCE if method in ("acquire", "get") and is_application_frame(frame) else None


def _called_method(frame: FrameType) -> str | None:
    """Return the name of the function or method that the frame's current instruction calls, if it is known."""
    *earlier, current = [step for step in dis.get_instructions(frame.f_code) if step.offset <= max(0, frame.f_lasti)]
    if "CALL" not in current.opname or current.positions is None:
        return None
    if earlier[-1].opname == "LOAD_SPECIAL":  # Python enters a `with` block with an ordinary call.
        return earlier[-1].argrepr
    # Of the instructions that load a name, the callee's is the last one whose source starts where the call does.
    start = current.positions.lineno, current.positions.col_offset
    for step in reversed(earlier):
        is_name = step.opname.startswith("LOAD_") and isinstance(step.argval, str) and step.opname != "LOAD_CONST"
        if is_name and step.positions is not None and (step.positions.lineno, step.positions.col_offset) == start:
            return str(step.argval)
    return None


def _probe() -> bool:
    methods: list[str | None] = []

    class Recorder:
        def acquire(self, *_arguments: object) -> None:
            methods.append(_called_method(caller_frame()))

        __enter__ = sleep = acquire

        def __exit__(self, *_error: object) -> None:
            """Do nothing, because only entering the block matters."""

    recorder = Recorder()
    with recorder:
        recorder.acquire(len(methods))
        recorder.sleep({0: 0}.get(0))
    return methods == ["__enter__", "acquire", "sleep"]


LOCK_WAITS: Final = Capability(
    "recognize threads that are waiting for a lock",
    'If a timeout leaves a lock locked, later tasks wait for it until they time out. Use `executor="process"`.',
    _probe,
)
