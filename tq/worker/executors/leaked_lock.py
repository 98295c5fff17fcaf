"""Releases the lock that an interrupt would otherwise leave locked on Python 3.14.

Earlier versions enter a ``with lock:`` block atomically. Python 3.14 can raise an asynchronous exception after it has
acquired the lock but before the block begins, so that nothing releases the lock. That always happens if the thread was
waiting for the lock. The worker or a later task would then deadlock.

The interpreter does not expose the context manager, so it is found again from the statement's bytecode. This works for
a variable or a chain of attributes, such as ``with self._lock:``, and never runs application code.
"""

from __future__ import annotations

import dis
import inspect
import threading
from contextlib import suppress
from types import FrameType, MemberDescriptorType
from typing import Any, Final

LOCK_TYPES: Final = (type(threading.Lock()), type(threading.RLock()))
ENTER_OPERATIONS: Final = ["COPY", "LOAD_SPECIAL", "SWAP", "SWAP", "LOAD_SPECIAL", "CALL"]
"""The instructions that follow the expression of a ``with`` statement. The last one calls ``__enter__``."""
VARIABLE_LOADS: Final = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME")
"""One of these is part of the name of each instruction that loads a variable."""


def release_leaked_lock(frame: FrameType) -> None:
    """Release the lock of a ``with lock:`` statement, if ``frame`` is interrupted between acquiring it and starting the
    block.

    An exception at that point skips ``__exit__``, so the lock would stay locked. The point is recognized by the frame's
    last executed instructions, ``ENTER_OPERATIONS``. The instructions before those load the lock.
    """
    # Take the instructions up to the current one. EXTENDED_ARG is only a prefix of the next instruction.
    executed = [
        instruction
        for instruction in dis.get_instructions(frame.f_code)
        if instruction.offset <= frame.f_lasti and instruction.opname != "EXTENDED_ARG"
    ]
    expression, entry = executed[: -len(ENTER_OPERATIONS)], executed[-len(ENTER_OPERATIONS) :]
    # If a jump leads to these instructions, as in `with a if x else b:`, it is unknown which lock was loaded.
    if [instruction.opname for instruction in entry] != ENTER_OPERATIONS or entry[0].is_jump_target:
        return
    manager = _evaluate(expression, frame)
    if type(manager) in LOCK_TYPES:
        with suppress(RuntimeError):  # Another thread has replaced the variable's lock in the meantime.
            manager.release()


def _evaluate(instructions: list[dis.Instruction], frame: FrameType) -> Any:
    """Find the object in a ``with`` statement from the bytecode ``instructions`` that precede it, without running any
    code.

    The instructions must end by loading a variable of ``frame``, or a chain of attributes such as ``self._lock``.
    Return None for any other expression.
    """
    last = instructions[-1]
    # If a jump leads here, the preceding instructions may not be the ones that ran, so the object is unknown.
    if last.opname == "LOAD_ATTR" and not last.is_jump_target:
        owner = _evaluate(instructions[:-1], frame)
        value = inspect.getattr_static(owner, last.argval, None)
        # `getattr_static` runs no properties, but for a `__slots__` attribute it returns only the descriptor.
        is_slot = type(value) is MemberDescriptorType
        return getattr(owner, last.argval, None) if is_slot else value
    if any(load in last.opname for load in VARIABLE_LOADS):
        name = (
            last.argval[-1] if isinstance(last.argval, tuple) else last.argval
        )  # Some instructions name two variables.
        return frame.f_locals.get(name, frame.f_globals.get(name))
    return None
