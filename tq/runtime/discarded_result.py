"""Detects a call whose result is discarded, which is how a forgotten ``await`` looks.

The bytecode of the calling frame shows whether it discards the result of the call that it is making. That call need not
be the one in question, because built-in functions have no frames: in ``waits.extend(map(sleep, delays))``, the frame
discards the result of ``extend``. The called expression is therefore looked up too, without running the user's code.
"""

from __future__ import annotations

import dis
import enum
import inspect
import weakref
from collections.abc import Callable
from functools import lru_cache, partial
from types import CodeType, FrameType, FunctionType, MemberDescriptorType, MethodType, ModuleType, SimpleNamespace
from typing import Final

from tq.runtime.capability import Capability
from tq.runtime.frames import caller_frame, current_frames

_CACHE: Final = dis.opmap.get("CACHE")
_POP_TOP: Final = dis.opmap.get("POP_TOP")
_INSTRUCTION_BYTES: Final = 2
_CALL_SITES_MAX: Final = 256
_LOAD_VARIABLE: Final = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME")  # Prefixes of instruction names.
_LOAD_ATTRIBUTE: Final = ("LOAD_ATTR", "LOAD_METHOD")
_IGNORED: Final = ("PUSH_NULL", "EXTENDED_ARG", "NOP", "KW_NAMES", "LOAD_CONST")  # They may share the callee's span.
_KEEPING: Final = ("STORE_", "RETURN_VALUE", "POP_JUMP", "TO_BOOL", "UNARY_NOT", "LIST_APPEND", "FORMAT_")
_STATEMENTS: Final = ("STORE_", "POP_TOP", "FOR_ITER", "RETURN_", "JUMP_")
_UNKNOWN: Final = object()


class Discarded(enum.Enum):
    """Whether a frame discards the result of the function that runs directly below it."""

    NO = enum.auto()
    YES = enum.auto()
    PERHAPS = enum.auto()  # It discards the result of something that cannot be looked up, as in `table[key](...)`.


def is_result_discarded(caller: FrameType) -> Discarded:
    """Return whether the frame ``caller`` discards the result of the Python function that it is currently running."""
    return _is_result_discarded(caller) if CALL_SITES.is_available() else Discarded.NO


def call_location(caller: FrameType) -> tuple[CodeType, int]:
    """Return the code and the offset of the call that a frame is making."""
    return caller.f_code, caller.f_lasti


def is_result_kept(code: CodeType, offset: int) -> bool:
    """Return whether the code stores, returns or tests the result of the call at ``offset``."""
    following = next((each.opname for each in dis.get_instructions(code) if each.offset > offset), "")
    return following.startswith(_KEEPING)


@lru_cache(_CALL_SITES_MAX)
def is_loop_condition(code: CodeType, offset: int) -> bool:
    """Return whether the call at ``offset`` is only tested, before a loop's iteration has run any other statement."""
    instructions = list(dis.get_instructions(code))
    heads = [each.argval for each in instructions if each.opname == "JUMP_BACKWARD" and each.argval <= offset]
    if not heads:
        return False
    for instruction in instructions:
        if instruction.offset >= max(heads) and instruction.opname.startswith(_STATEMENTS):
            break
        if instruction.offset > offset and instruction.opname.startswith("POP_JUMP"):
            return True
    return False


def notify_if_dropped(caller: FrameType, result: object, callback: Callable[[], None]) -> None:
    """Call ``callback`` if ``result`` is freed by the instruction with which ``caller`` discards its current call.

    This settles a ``Discarded.PERHAPS``, but only after the call has returned.
    """
    location = caller.f_code, _next_offset(caller)  # The frame itself would keep `result` alive.

    def on_freed() -> None:
        if any((frame.f_code, frame.f_lasti) == location for frame in current_frames()):
            callback()

    weakref.finalize(result, on_freed).atexit = False


def _next_offset(frame: FrameType) -> int:
    """Return the offset of the frame's next instruction, which follows the current one's inline caches."""
    return _skip_caches(frame.f_code.co_code, frame.f_lasti + _INSTRUCTION_BYTES)


@lru_cache(_CALL_SITES_MAX)
def _skip_caches(code: bytes, offset: int) -> int:
    while offset < len(code) and code[offset] == _CACHE:
        offset += _INSTRUCTION_BYTES
    return offset


def _is_result_discarded(caller: FrameType) -> Discarded:
    code, offset = caller.f_code.co_code, _next_offset(caller)
    if offset >= len(code) or code[offset] != _POP_TOP:
        return Discarded.NO
    callee = _look_up(caller, _called_names(caller.f_code, caller.f_lasti))
    while type(callee) in (partial, MethodType, staticmethod, classmethod):  # These return their function's result.
        callee = callee.func if type(callee) is partial else callee.__func__  # type: ignore[attr-defined]
    if callee is _UNKNOWN or not callable(callee):  # A property, for example, is not what the frame called.
        return Discarded.PERHAPS
    is_python = FunctionType in (type(callee), type(type(callee).__call__))
    return Discarded.YES if is_python else Discarded.NO


@lru_cache(_CALL_SITES_MAX)
def _called_names(code: CodeType, offset: int) -> tuple[str, ...]:
    """Return ``("a", "b")`` if the instruction at ``offset`` calls ``a.b``, or nothing if it calls another expression.

    The instructions that compute the callee are those whose source text starts with the call's and ends earlier.
    """
    *earlier, call = [each for each in dis.get_instructions(code) if each.offset <= offset]
    span = _span(call)
    if not call.opname.startswith("CALL") or span is None:
        return ()
    callee: list[dis.Instruction] = []
    for instruction in reversed(earlier):
        inner = _span(instruction)
        if inner is None or inner == span or instruction.opname in _IGNORED:
            continue
        if inner[0] == span[0] and inner[1] < span[1]:
            callee.insert(0, instruction)
        elif callee:
            break
        if callee and not callee[0].opname.startswith(_LOAD_ATTRIBUTE):
            break
    if not callee or not callee[0].opname.startswith(_LOAD_VARIABLE) or not isinstance(callee[0].argval, str):
        return ()
    return tuple(instruction.argval for instruction in callee)


def _span(instruction: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]] | None:
    """Return the line and column at which the instruction's source text starts, and those at which it ends."""
    match instruction.positions:
        case (int(line), int(end_line), int(column), int(end_column)):
            return (line, column), (end_line, end_column)
    return None


def _look_up(frame: FrameType, names: tuple[str, ...]) -> object:
    """Return the value of a variable or of its attributes, or ``_UNKNOWN``. Properties are not evaluated."""
    if not names:
        return _UNKNOWN
    scopes = (frame.f_locals, frame.f_globals, frame.f_builtins)
    value = next((scope[names[0]] for scope in scopes if names[0] in scope), _UNKNOWN)
    for name in names[1:]:
        owner, value = value, inspect.getattr_static(value, name, _UNKNOWN)
        if type(value) is MemberDescriptorType or (value is _UNKNOWN and type(owner) is ModuleType):
            value = getattr(owner, name, _UNKNOWN)  # A slot, or a name that a module imports lazily.
    return value


def _probe_call_sites() -> bool:
    results: list[object] = []

    def report(_argument: object = None) -> object:
        results.append(_is_result_discarded(caller_frame()))
        result = {1}
        if results[-1] is Discarded.PERHAPS:
            notify_if_dropped(caller_frame(), result, lambda: results.append("dropped"))
        return result

    module, kept = SimpleNamespace(report=report), []
    report()
    module.report(_argument=1)
    kept.append(module.report())
    kept.extend(map(report, [1]))
    partial(report)()
    return results == [Discarded.YES, Discarded.YES, Discarded.NO, Discarded.NO, Discarded.PERHAPS, "dropped"]


CALL_SITES: Final = Capability(
    "detect a forgotten `await`",
    "A `sleep()` or a step without `await` is skipped, and only Python warns that a coroutine was never awaited.",
    _probe_call_sites,
)
