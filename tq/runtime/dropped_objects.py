"""What CPython reveals about an object while it frees it: that it was never awaited, and which statement dropped it.

A finalizer cannot raise, so ``raise_after_statement`` does that for it. That needs the function's bytecode, because
no event reveals that a statement is discarding its value, or that the next instruction is outside the current block.
"""

import gc
import sys
import warnings
from collections import OrderedDict
from collections.abc import Callable, Iterator
from inspect import getargvalues
from itertools import batched, islice
from opcode import opmap
from types import CodeType, CoroutineType, FrameType, FunctionType
from typing import Any, Final, NamedTuple

from tq.runtime.capability import Capability
from tq.runtime.frames import frame_running
from tq.runtime.monitoring import find_tool_id, listen

_INSTRUCTION_BYTES: Final = 2
_REPORT: Final = "_warn_unawaited_coroutine"
_phases: Final = OrderedDict.fromkeys(["start", "stop"])  # The cycle collector's latest phase is last.
_CALLS: Final = frozenset(opmap[name] for name in ("CALL", "CALL_KW", "CALL_FUNCTION_EX"))


class _Pending(NamedTuple):
    error: BaseException
    exit_lines: frozenset[int | None] | None  # None if the frame need not leave a block first.
    with_lines: frozenset[int | None] = frozenset()  # The lines of the enclosing `with` statements.
    is_exiting: bool = False  # Whether the frame is awaiting an `__aexit__` that receives the error.


_pending: Final[dict[FrameType, _Pending]] = {}


def watch_unawaited(callback: Callable[[CoroutineType[Any, Any, Any]], None]) -> None:
    """Call ``callback`` whenever Python warns that a coroutine was never awaited.

    The public alternative is a process-wide warning filter, which test runners and applications reset.
    """
    warn = vars(warnings)[_REPORT]

    def report(coroutine: CoroutineType[Any, Any, Any]) -> None:
        callback(coroutine)
        warn(coroutine)

    vars(warnings)[_REPORT] = report


def watch_collections() -> None:
    """Make ``is_collecting`` work."""
    # A callback that is written in Python could swallow an interrupt that is meant for a task.
    gc.callbacks.append(_phases.move_to_end)  # type: ignore[arg-type]  # The second argument is a dict, so it is true.


def is_collecting() -> bool:
    """Return whether the cycle collector is running, which it does at times that have nothing to do with the code."""
    return [*_phases][-1] == "start"


def is_discarding(frame: FrameType) -> bool:
    """Return whether the frame is throwing a value away, as it does with the result of an expression statement."""
    return frame.f_code.co_code[frame.f_lasti] == opmap["POP_TOP"]


def is_dropping_result(frame: FrameType) -> bool:
    """Return whether the frame is discarding or testing what a call has just returned."""
    # Each instruction has an opcode and an argument, and the inline caches that follow it consist of zeros.
    opcodes = frame.f_code.co_code[: frame.f_lasti + 1 : _INSTRUCTION_BYTES]
    return opcodes[-1] in (opmap["POP_TOP"], opmap["TO_BOOL"]) and opcodes[:-1].rstrip(b"\0")[-1] in _CALLS


def will_discard(frame: FrameType) -> bool:
    """Return whether the frame will discard the result of the call or ``await`` that is just ending."""
    opcodes = frame.f_code.co_code[frame.f_lasti :: _INSTRUCTION_BYTES]
    last = opcodes.index(opmap["END_SEND"]) if opcodes[0] == opmap["SEND"] else 0
    return (last > 0 or opcodes[0] in _CALLS) and opcodes[last + 1 :].lstrip(b"\0")[0] == opmap["POP_TOP"]


def is_in_statement(frame: FrameType, offset: int) -> bool:
    """Return whether the instruction at ``offset`` belongs to the expression that a frame is discarding."""
    statement, inner = (_find_span(frame.f_code, each) for each in (frame.f_lasti, offset))
    has_no_span = not statement[0][0]  # That is so where the branches of a conditional expression meet.
    return offset < frame.f_lasti and (has_no_span or (statement[0] <= inner[0] and inner[1] <= statement[1]))


def is_on_last_line(code: CodeType, offset: int) -> bool:
    end_line = _find_span(code, offset)[1][0]
    return all((line or 0) <= end_line for _start, _end, line in code.co_lines())


def raise_after_statement(frame: FrameType, error: BaseException) -> None:
    """Raise ``error`` in the calling thread's frame, as soon as that has discarded its value.

    After the last statement of a ``try`` or ``with`` block, that would skip the block's exit. The innermost context
    manager then receives the error, so that a transaction rolls back. Without one, the error is raised at the frame's
    first call outside the exit, or at its return.
    """
    code, offset, events = frame.f_code, frame.f_lasti, sys.monitoring.events
    if (tool_id := find_tool_id()) is None:
        return
    is_last = _find_handler(code, offset) != _find_handler(code, offset + _INSTRUCTION_BYTES)
    _pending[frame] = _Pending(error, *_list_exit_lines(code, offset)) if is_last else _Pending(error, None)
    listen(events.PY_UNWIND, _on_unwind)
    sys.monitoring.register_callback(tool_id, events.INSTRUCTION, _raise_pending)
    sys.monitoring.register_callback(tool_id, events.CALL, _on_call)
    sys.monitoring.register_callback(tool_id, events.PY_START, _on_async_exit)
    sys.monitoring.set_local_events(tool_id, code, events.INSTRUCTION | events.CALL)


def _raise_pending(code: CodeType, offset: int) -> None:
    if (pending := _pending.get(frame := frame_running(code))) is None:
        return
    opcode = code.co_code[offset]
    may_raise = pending.exit_lines is None or (opcode in _CALLS and frame.f_lineno not in pending.exit_lines)
    if may_raise or opcode == opmap["POP_TOP" if pending.is_exiting else "RETURN_VALUE"]:
        _withdraw(frame)
        raise pending.error


def _on_call(code: CodeType, _offset: int, function: Any, manager: object) -> None:
    """Pass the frame's pending error to the exit of an enclosing context manager."""
    if (pending := _pending.get(frame := frame_running(code))) is None or frame.f_lineno not in pending.with_lines:
        return
    methods: list[Any] = [getattr(type(manager), name, None) for name in ("__exit__", "__aexit__")]
    if function is methods[0]:
        _withdraw(frame)
        try:
            raise pending.error  # This replaces the frame's own call.
        finally:
            function(manager, *sys.exc_info())
    if function is methods[1] and isinstance(function, FunctionType):
        _pending[frame] = pending._replace(is_exiting=True)
        _set_events(function.__code__, sys.monitoring.events.PY_START)  # This stays on, as other threads may need it.


def _on_async_exit(code: CodeType, _offset: int) -> None:
    """Replace the last three arguments of ``__aexit__``, which a callback cannot await itself."""
    frame = frame_running(code)
    if frame.f_back is None or (pending := _pending.get(frame.f_back)) is None or not pending.is_exiting:
        return
    names, rest, _keywords, variables = getargvalues(frame)
    values = [type(pending.error), pending.error, pending.error.__traceback__]
    if rest is not None and (given := variables[rest]):
        variables[rest] = (*given[: -len(values)], *values[-len(given) :])
    variables.update(dict(zip(names[1 : code.co_argcount], values, strict=False)))


def _on_unwind(code: CodeType, _offset: int, _error: BaseException) -> None:
    if _pending and (frame := frame_running(code)) in _pending:
        _withdraw(frame)


def _withdraw(frame: FrameType) -> None:
    del _pending[frame]
    if all(other.f_code is not frame.f_code for other in list(_pending)):
        _set_events(frame.f_code, 0)


def _set_events(code: CodeType, events: int) -> None:
    if (tool_id := find_tool_id()) is not None:
        sys.monitoring.set_local_events(tool_id, code, events)


def _list_exit_lines(code: CodeType, offset: int) -> tuple[frozenset[int | None], frozenset[int | None]]:
    """Return the lines that handle an exception at ``offset``, and those of them that are ``with`` statements.

    A normal exit runs a copy of the same lines.
    """
    lines, with_lines, positions, start = set(), set(), list(code.co_positions()), _find_handler(code, offset)
    while start is not None and (end := _find_handler(code, start)) is not None:
        if code.co_code[start] == opmap["PUSH_EXC_INFO"]:
            outer = _find_handler(code, end)  # It covers the code after the block, which the compiler may copy here.
            spans = zip(range(start, end, _INSTRUCTION_BYTES), positions[start // _INSTRUCTION_BYTES :], strict=False)
            lines |= {line for at, (line, *_rest) in spans if _find_handler(code, at) != outer}
            if code.co_code[start + _INSTRUCTION_BYTES] == opmap["WITH_EXCEPT_START"]:
                with_lines.add(positions[start // _INSTRUCTION_BYTES + 1][0])
        start = end
    return frozenset(lines), frozenset(with_lines)


def _find_span(code: CodeType, offset: int) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return the line and column at which an instruction's source text starts, and those at which it ends."""
    line, end_line, column, end_column = next(islice(code.co_positions(), offset // _INSTRUCTION_BYTES, None))
    return (line or 0, column or 0), (end_line or 0, end_column or 0)


def _find_handler(code: CodeType, offset: int) -> int | None:
    """Return where the code continues after an exception at ``offset``, or None if the exception leaves it."""
    entries = batched(_read_numbers(code.co_exceptiontable), 4, strict=True)
    index = offset // _INSTRUCTION_BYTES
    targets = (target for start, size, target, _depth in entries if start <= index < start + size)
    return next((target * _INSTRUCTION_BYTES for target in targets), None)


def _read_numbers(table: bytes) -> Iterator[int]:
    number = 0
    for byte in table:  # Each byte has six bits of a number, and a seventh that is set if another byte follows.
        number = number << 6 | byte & 0x3F
        if not byte & 0x40:
            yield number
            number = 0


UNAWAITED: Final = Capability(
    "detect forgotten work",
    "A forgotten `await` or `return` can skip work without stopping its task.",
    lambda: callable(vars(warnings)[_REPORT]) and find_tool_id() is not None,
)
