"""Detects a call whose result is discarded, which is how a forgotten ``await`` looks.

The bytecode of the calling frame shows whether it discards the result of the call that it is making. That call need not
be the one in question, because built-in functions have no frames: in ``waits.extend(map(sleep, delays))``, the frame
discards the result of ``extend``. The called expression is therefore looked up too, without running the user's code.

``find_discarding_frame`` follows a result further, but only where the bytecode proves that nothing can use it. Watching
for objects that are freed unused would also catch the alternative that a correct program has not chosen.
"""

from __future__ import annotations

import dis
import enum
import inspect
import weakref
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from itertools import pairwise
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
_NEUTRAL: Final = ("NOP", "EXTENDED_ARG", "END_FOR", "POP_ITER", "END_SEND")  # They do not affect a followed result.
_LEAPS: Final = ("JUMP_FORWARD", "JUMP_BACKWARD", "FOR_ITER")  # The result of a comprehension leaves its loop.
_STORES: Final = ("STORE_FAST", "STORE_FAST_STORE_FAST")
_CONSTANTS: Final = ("LOAD_CONST", "LOAD_COMMON_CONSTANT")
_FOLLOWED: Final = frozenset(map(dis.opmap.get, ("POP_TOP", "RETURN_VALUE", "LIST_APPEND", *_LEAPS, *_STORES)))
_SEND: Final = dis.opmap.get("SEND")
_UNKNOWN: Final = object()


class Discarded(enum.Enum):
    """Whether a frame discards the result of the function that runs directly below it."""

    NO = enum.auto()
    YES = enum.auto()
    PERHAPS = enum.auto()  # It discards the result of something that cannot be looked up, as in `table[key](...)`.


class _Use(enum.Enum):
    """What a function does with the result of one of its calls."""

    KEPT = enum.auto()
    RETURNED = enum.auto()
    DISCARDED = enum.auto()


def is_result_discarded(caller: FrameType) -> Discarded:
    """Return whether the frame ``caller`` discards the result of the Python function that it is currently running."""
    return _is_result_discarded(caller) if CALL_SITES.is_available() else Discarded.NO


def find_discarding_frame(frame: FrameType) -> FrameType | None:
    """Return the frame that is certain to discard what the running ``frame`` returns, or None.

    The result may first be returned by further functions, be collected by a list comprehension, or be assigned to a
    local variable in a function's last statement.
    """
    if not CALL_SITES.is_available():
        return None
    calls, use = [], _Use.RETURNED
    while use is _Use.RETURNED and (caller := frame.f_back) is not None:
        code, offset = caller.f_code.co_code, _next_offset(caller)
        if frame.f_code.co_flags & inspect.CO_COROUTINE:
            if code[caller.f_lasti] != _SEND:  # An event loop has resumed the coroutine, and stores its result.
                return None
        elif offset < len(code) and code[offset] in _FOLLOWED:
            calls.append((caller, frame.f_code))
        else:
            return None
        frame, use = caller, _find_use(caller.f_code, caller.f_lasti)
    return frame if use is _Use.DISCARDED and all(_is_direct_call(*call) for call in calls) else None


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
    is_python = _calls_python(caller)
    return Discarded.PERHAPS if is_python is None else Discarded.YES if is_python else Discarded.NO


def _is_direct_call(caller: FrameType, called: CodeType) -> bool:
    """Return whether a frame receives the result of ``called`` itself, rather than through a built-in function."""
    if (is_python := _calls_python(caller)) is not None:
        return is_python
    # The owner of a method cannot be looked up if it is the result of another call, as in `group(...).then(...)`.
    callee = _callee_instructions(caller.f_code, caller.f_lasti)
    return bool(callee) and "_ATTR" in callee[-1].opname and callee[-1].argval == called.co_name


def _calls_python(caller: FrameType) -> bool | None:
    """Return whether a frame is calling a Python function, or None if the callee cannot be looked up."""
    callee = _look_up(caller, _called_names(caller.f_code, caller.f_lasti))
    while type(callee) in (partial, MethodType, staticmethod, classmethod):  # These return their function's result.
        callee = callee.func if type(callee) is partial else callee.__func__  # type: ignore[attr-defined]
    if callee is _UNKNOWN or not callable(callee):  # A property, for example, is not what the frame called.
        return None
    return FunctionType in (type(callee), type(type(callee).__call__))


@lru_cache(_CALL_SITES_MAX)
def _find_use(code: CodeType, offset: int) -> _Use:
    """Return what the code does with the result of the call or ``await`` at ``offset``."""
    instructions = {each.offset: each for each in dis.get_instructions(code)}
    path = list(_follow(instructions, offset))
    if path[0].opname == "POP_TOP":
        return _Use.DISCARDED
    if path[0].opname not in _STORES:
        return _Use.RETURNED if path[0].opname == "RETURN_VALUE" else _Use.KEPT
    # Only the function's last assignment counts. An earlier variable may hold an alternative that it has not chosen.
    variable, ending = _variables_of(path[0])[0], [each for each in path if each.opname not in _STORES]
    is_last = [each.opname for each in ending[1:]] == ["RETURN_VALUE"] and ending[0].argval is None
    has_loop = any(each.opname == "FOR_ITER" for each in instructions.values())  # Its next iteration may read it.
    is_read = any("LOAD_FAST" in each.opname and variable in _variables_of(each) for each in instructions.values())
    return _Use.DISCARDED if is_last and not (has_loop and is_read) and variable != "_" else _Use.KEPT


def _follow(instructions: dict[int, dis.Instruction], offset: int) -> Iterator[dis.Instruction]:
    """Yield the assignments and constants that follow the call at ``offset``, and then the first other instruction."""
    following = dict(pairwise(instructions))
    at = instructions[offset].argval if instructions[offset].opcode == _SEND else following[offset]
    for _ in instructions:  # The jumps of an endless loop form a cycle.
        each = instructions[at]
        is_collected = each.opname == "LIST_APPEND" and instructions[following[at]].opname == "JUMP_BACKWARD"
        if each.opname not in (*_LEAPS, *_NEUTRAL) and not is_collected:
            yield each
            if each.opname not in (*_STORES, *_CONSTANTS):
                return
        at = each.argval if each.opname in _LEAPS else following[at]


def _variables_of(instruction: dis.Instruction) -> tuple[str, ...]:
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)


def _called_names(code: CodeType, offset: int) -> tuple[str, ...]:
    """Return ``("a", "b")`` if the instruction at ``offset`` calls ``a.b``, or nothing for another expression."""
    callee = _callee_instructions(code, offset)
    if not callee or not callee[0].opname.startswith(_LOAD_VARIABLE) or not isinstance(callee[0].argval, str):
        return ()
    return tuple(instruction.argval for instruction in callee)


@lru_cache(_CALL_SITES_MAX)
def _callee_instructions(code: CodeType, offset: int) -> tuple[dis.Instruction, ...]:
    """Return the instructions that load the attributes of the callee at ``offset``, after the one for their owner.

    They are the instructions whose source text starts with the call's and ends earlier.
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
    return tuple(callee)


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
