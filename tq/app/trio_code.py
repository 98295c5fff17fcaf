"""Keeps code that needs trio from failing, or from taking an error path, on the default runtime asyncio.

If neither a task nor its app has a ``runtime``, two checks apply. A worker refuses to start if the project's code that
the task can reach imports trio, because that code may catch trio's errors. Libraries are not searched, because many
import trio although they also run on asyncio. An error that trio raises there pauses the task instead of failing it.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec
from traceback import walk_tb
from types import CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Final

from tq.app.definition import Definition
from tq.errors import ConfigError
from tq.util.error_chain import find_causes
from tq.util.event_loop import current_loop_library

if TYPE_CHECKING:
    from tq.worker.durable.matching import Call
    from tq.worker.durable.step_log import StepLog

_ADVICE: Final = (
    '. This task runs on asyncio. For code that uses trio, use `App(runtime="trio")` or `@app.task(runtime="trio")`.'
)
_LIBRARY_DIRECTORIES: Final = ("site-packages", "dist-packages")
_DECORATORS_MAX: Final = 10
_IMPORT_NAME: Final = dis.opmap["IMPORT_NAME"]


# ---- Errors ------------------------------------------------------------------------------------------


def explain_trio_error(error: BaseException) -> bool:
    """Return whether a call of trio on asyncio has caused the error. If so, add the remedy to trio's message."""
    if current_loop_library() != "asyncio":
        return False
    causes = [each for each in find_causes(error, includes_suppressed=True) if _is_raised_by_trio(each)]
    for cause in causes:
        cause.args = (str(cause).removesuffix(_ADVICE).removesuffix(".") + _ADVICE,)
    return bool(causes)


def pause_at_trio_errors(other: Callable[..., bool] | None) -> Callable[..., bool]:
    """Return a ``pause_on`` check that covers trio's errors, in addition to those of the task's own check."""

    def pause(step_log: StepLog, name: str, error: BaseException, step: Call | None) -> bool:
        from tq.worker.durable.error_pause import pause_if_matched  # Only a worker needs the replay engine.

        if explain_trio_error(error):
            return pause_if_matched(lambda _error: True, step_log, name, error, step)
        return other is not None and other(step_log, name, error, step)

    return pause


def _is_raised_by_trio(error: BaseException) -> bool:
    modules = [frame.f_globals.get("__name__") for frame, _line in walk_tb(error.__traceback__)]
    return type(error) in (RuntimeError, AttributeError) and bool(modules) and str(modules[-1]).startswith("trio.")


# ---- Imports -----------------------------------------------------------------------------------------


def reject_trio_imports(definitions: Sequence[Definition], helpers: Sequence[object]) -> None:
    """Raise ``ConfigError`` if one of the tasks, or the middleware or resources in ``helpers``, may call trio."""
    seen: set[str] = set()
    for definition in definitions:
        own = _module_of(definition.function) or ""
        pending = [*filter(None, map(_module_of, helpers)), own]
        while pending:
            if (name := pending.pop()) in seen:
                continue
            seen.add(name)
            imported = set(_find_imports(name, own.partition(".")[0]))
            if any(map(_is_trio, imported)):
                raise ConfigError(
                    f"cannot choose an event loop for task {definition.name}, because its code includes the module "
                    f'{name}, which imports trio. Give the app or the task `runtime="trio"`, or `runtime="asyncio"` if '
                    "the task does not call trio."
                )
            pending += sorted(imported)


def _is_trio(module: str) -> bool:
    return module.partition(".")[0].partition("_")[0] == "trio"  # This includes libraries such as `trio_websocket`.


def _find_imports(name: str, own_package: str) -> Iterator[str]:
    """Yield the modules that a module of the project uses, without importing anything."""
    package, parent = name.partition(".")[0], name.rpartition(".")[0]
    if package in ("", "tq") or (package != own_package and package in sys.stdlib_module_names):
        return
    module, spec = sys.modules.get(name), None
    if module is None and (not parent or hasattr(sys.modules.get(parent), "__path__")):
        spec = find_spec(name)
    path = inspect.getattr_static(module, "__file__", None) if spec is None else spec.origin
    # The project's own package may be installed like a library.
    if package != own_package and any(directory in str(path) for directory in _LIBRARY_DIRECTORIES):
        return
    if module is not None:
        yield from _find_loaded_imports(module, name)
    elif spec is not None:
        yield from _find_stored_imports(spec)


def _find_loaded_imports(module: ModuleType, name: str) -> Iterator[str]:
    """Yield the modules of a module's global values, and those that its functions and methods import."""
    package = str(vars(module).get("__package__") or "")
    for value in list(vars(module).values()):
        if (origin := _module_of(value)) is None:
            continue
        yield origin
        if origin == name:
            for member in list(vars(value).values()) if issubclass(type(value), type) else [value]:
                for function in _find_functions(member):
                    yield from _find_import_statements(function.__code__, package)


def _find_functions(value: object) -> Iterator[FunctionType]:
    """Yield a function, and those that it or another decorator's object wraps."""
    for _ in range(_DECORATORS_MAX):
        if type(value) is FunctionType:
            yield value
        if type(value) in (staticmethod, classmethod):
            value = value.__func__  # type: ignore[attr-defined]
        elif (value := inspect.getattr_static(value, "__wrapped__", None)) is None:
            return


def _find_stored_imports(spec: ModuleSpec) -> Iterator[str]:
    if isinstance(spec.loader, SourceFileLoader) and (code := spec.loader.get_code(spec.name)) is not None:
        yield from _find_import_statements(code, spec.parent or "")


def _module_of(value: object) -> str | None:
    """Return the module that defines a value or its class, without evaluating a lazy proxy."""
    if type(value) is FunctionType or issubclass(type(value), type):
        name: object = value.__module__
    else:
        name = inspect.getattr_static(value, "__name__" if issubclass(type(value), ModuleType) else "__module__", None)
    return name if type(name) is str else None


def _find_import_statements(code: CodeType, package: str) -> Iterator[str]:
    """Yield each name that an import statement can mean. Names that are not modules lead nowhere."""
    if _IMPORT_NAME in code.co_code[::2]:  # Disassembling every function would delay the worker's start.
        bases: list[str] = []
        for instruction in dis.get_instructions(code):
            if instruction.opname == "IMPORT_NAME":
                bases = [instruction.argval, f"{package}.{instruction.argval}".strip(".")]
                yield from bases
            elif instruction.opname == "IMPORT_FROM":
                yield from (f"{base}.{instruction.argval}" for base in bases)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _find_import_statements(constant, package)
