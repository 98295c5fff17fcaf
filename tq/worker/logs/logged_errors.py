"""Rebuilds an exception that a child process has logged, for the handlers in the application's process.

Filters and formatters redact an exception through ``record.exc_info``, so its formatted text is not enough. The copy
has the same class, arguments, attributes, frames and chain. Values that JSON lacks become strings, and frames have no
variables.
"""

import builtins
import inspect
import json
import sys
from contextlib import suppress
from operator import attrgetter
from types import FrameType, FunctionType, TracebackType
from typing import Any, Final

from tq.observability.log_format import safe_str

ERRORS_MAX: Final = 100
VALUE_CHARS_MAX: Final = 4_096  # An attribute may hold a whole document.


def describe_error(error: BaseException | None, seen: list[int]) -> dict[str, Any] | None:
    """Return an error as JSON values. ``seen`` collects the IDs of the errors that have been described."""
    if error is None or id(error) in seen or len(seen) >= ERRORS_MAX:
        return None
    seen.append(id(error))
    frames, traceback = [], error.__traceback__
    while traceback is not None:
        frames.append([traceback.tb_frame.f_code.co_filename, traceback.tb_frame.f_code.co_name, traceback.tb_lineno])
        traceback = traceback.tb_next
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return {
        "module": type(error).__module__,
        "name": type(error).__qualname__,
        "text": error.message if isinstance(error, BaseExceptionGroup) else safe_str(error),
        "args": list(map(_to_json, error.args)),
        "attributes": {safe_str(name): _to_json(value) for name, value in vars(error).items()},
        "frames": frames,
        "members": list(filter(None, [describe_error(member, seen) for member in members])),
        "cause": describe_error(error.__cause__, seen),
        "context": None if error.__suppress_context__ else describe_error(error.__context__, seen),
    }


def _to_json(value: object) -> object:
    try:
        text = json.dumps(value, default=safe_str)
    except TypeError, ValueError, RecursionError:
        return None
    return json.loads(text) if len(text) <= VALUE_CHARS_MAX else None


def rebuild_error(description: dict[str, Any]) -> BaseException:
    """Return a copy of the error that ``describe_error`` has described."""
    error = _create(description)
    for link in ("cause", "context"):
        if description[link] is not None:
            object.__setattr__(error, f"__{link}__", rebuild_error(description[link]))  # The class may be frozen.
    traceback = None
    for filename, name, line in reversed(description["frames"]):
        code = _get_frame.__code__.replace(co_filename=filename, co_name=name, co_qualname=name)
        traceback = TracebackType(traceback, FunctionType(code, {"inspect": inspect})(), -1, line or 0)
    return BaseException.with_traceback(error, traceback)


def _get_frame() -> FrameType | None:
    return inspect.currentframe()


def _create(description: dict[str, Any]) -> BaseException:
    """Create an error of the original class, or else of a class with its name that shows the same text."""
    module, name, text = description["module"], description["name"], description["text"]
    cls, members = _find_class(module, name), list(map(rebuild_error, description["members"]))
    args = [text, members] if members else description["args"]
    with suppress(TypeError):  # The class needs the original arguments.
        error = _allocate(cls, args, description)
        if type(error).__qualname__ == name and (members or safe_str(error) == text):
            return error
    namespace = {"__module__": module, "__qualname__": name}
    if members:
        return _allocate(type(name, (BaseExceptionGroup,), namespace), args, description)
    namespace["__str__"] = BaseException.__str__
    # A subclass must not appear in a registry of the application.
    if type(cls) is type and not [base for base in cls.__mro__[:-1] if "__init_subclass__" in vars(base)]:
        with suppress(TypeError):
            return _allocate(type(name, (cls,), namespace), [text], description)
    return _allocate(type(name, (Exception,), namespace), [text], description)


def _allocate(cls: type[BaseException], args: list[Any], description: dict[str, Any]) -> BaseException:
    """Bypass the class's own constructor, whose parameters may differ from ``args``."""
    bases = [each for each in cls.__mro__ if vars(builtins).get(each.__name__) is each]
    base: Any = bases[0]
    error: BaseException = base.__new__(cls, *args)
    with suppress(TypeError):  # `UnicodeDecodeError` needs bytes, and has its `args` nevertheless.
        base.__init__(error, *args)
    vars(error).update(description["attributes"])
    return error


def _find_class(module: str, name: str) -> type[BaseException]:
    """Return a class that this process has imported, or ``Exception``. A child imports a script under its name."""
    try:
        cls = attrgetter(name)(sys.modules.get(module) or sys.modules["__main__"])
    except AttributeError:
        return Exception
    return cls if isinstance(cls, type) and issubclass(cls, BaseException) else Exception
