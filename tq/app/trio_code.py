"""Keeps code that needs trio from failing, or from taking an error path, on the default runtime asyncio.

If neither a task nor its app has a ``runtime``, two checks apply. A worker refuses to start if the project's code that
the task can reach imports trio, because that code may catch trio's errors. Libraries are not searched, because many
import trio although they also run on asyncio. An error that trio raises there pauses the task instead of failing it.
"""

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from traceback import walk_tb
from types import FunctionType, ModuleType
from typing import Any, Final

from tq.calls.definition import Definition
from tq.durable.operations.pauses import pause_if_matched
from tq.errors import ConfigError
from tq.util.error_chain import find_causes
from tq.util.event_loop import current_loop_library
lazy from tq.durable.run import StepLog

_ADVICE: Final = (
    '. This task runs on asyncio. For code that uses trio, use `App(runtime="trio")` or `@app.task(runtime="trio")`.'
)
_LIBRARY_DIRECTORIES: Final = ("site-packages", "dist-packages")
_NESTED_IMPORT: Final = re.compile(rb"^[ \t]+(?:import|from) ", re.MULTILINE)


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

    def pause(step_log: StepLog, name: str, error: BaseException, step: Any) -> bool:
        if explain_trio_error(error):
            return pause_if_matched(lambda _error: True, step_log, name, error, step)
        return other is not None and other(step_log, name, error, step)

    return pause


def _is_raised_by_trio(error: BaseException) -> bool:
    modules = [frame.f_globals.get("__name__") for frame, _line in walk_tb(error.__traceback__)]
    return type(error) in (RuntimeError, AttributeError) and bool(modules) and str(modules[-1]).startswith("trio.")


# ---- Imports -----------------------------------------------------------------------------------------


def reject_trio_imports(definitions: Sequence[Definition], helpers: Sequence[object], checked: set[str]) -> None:
    """Raise ``ConfigError`` if one of the tasks, or the middleware or resources in ``helpers``, may call trio.

    ``checked`` has the modules that earlier calls have accepted, and receives those of this call.
    """
    for definition in definitions:
        if (name := _find_trio_import(definition, helpers, checked)) is not None:
            raise ConfigError(
                f"cannot choose an event loop for task {definition.name}, because its code includes the module "
                f'{name}, which imports trio. Give the app or the task `runtime="trio"`, or `runtime="asyncio"` if '
                "the task does not call trio."
            )


def _find_trio_import(definition: Definition, helpers: Sequence[object], checked: set[str]) -> str | None:
    """Return a module of the task's code that imports trio. If there is none, add all its modules to ``checked``."""
    own, seen = _module_of(definition.function) or "", set[str]()
    own_package = own.partition(".")[0]
    pending = [*filter(None, map(_module_of, helpers)), own]
    while pending:
        if (name := pending.pop()) in seen or name in checked:
            continue
        seen.add(name)
        imported = set(_find_imports(name, own_package))
        if any(_is_trio(module, own_package) for module in imported):
            return name
        pending += sorted(imported)
    checked |= seen
    return None


def _is_trio(module: str, own_package: str) -> bool:
    """Return whether a module belongs to trio, or to a library such as ``trio_websocket``."""
    package = module.partition(".")[0]
    return package == "trio" or (package.startswith("trio_") and _is_library(package, _locate(package), own_package))


def _is_library(package: str, path: str, own_package: str) -> bool:
    # The project's own package may be installed like a library.
    return package != own_package and any(directory in path for directory in _LIBRARY_DIRECTORIES)


def _locate(name: str) -> str:
    """Return a module's file, or a namespace package's directory, without importing it. It is empty if unknown."""
    parent = name.rpartition(".")[0]
    if (module := sys.modules.get(name)) is not None:
        spec = inspect.getattr_static(module, "__spec__", None)
    else:
        spec = find_spec(name) if not parent or hasattr(sys.modules.get(parent), "__path__") else None
    if spec is None:
        return str(inspect.getattr_static(module, "__file__", ""))
    return str(spec.origin or next(iter(spec.submodule_search_locations or ()), ""))


def _find_imports(name: str, own_package: str) -> Iterator[str]:
    """Yield the modules that a module of the project uses, without importing anything."""
    package, parent = name.partition(".")[0], name.rpartition(".")[0]
    if package in ("", "tq") or (package != own_package and package in sys.stdlib_module_names):
        return
    module, path = sys.modules.get(name), _locate(name)
    if _is_library(package, path, own_package):
        return
    if module is not None:
        yield from filter(None, map(_module_of, list(vars(module).values())))
    if path.endswith(".py") and (file := Path(path)).is_file():
        source = file.read_bytes()
        if module is None or _NESTED_IMPORT.search(source):  # Parsing every module would delay the worker's start.
            yield from _find_import_statements(source, name if file.stem == "__init__" else parent)


def _module_of(value: object) -> str | None:
    """Return the module that defines a value or its class, without evaluating a lazy proxy."""
    if type(value) is FunctionType or issubclass(type(value), type):
        name: object = value.__module__
    else:
        name = inspect.getattr_static(value, "__name__" if issubclass(type(value), ModuleType) else "__module__", None)
    return name if type(name) is str else None


def _find_import_statements(source: bytes, package: str) -> Iterator[str]:
    """Yield each name that the import statements of a module in ``package`` can mean. Some are not modules."""
    try:
        tree = ast.parse(source)
    except SyntaxError:  # Importing the module will report that.
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            start = package.rsplit(".", node.level - 1)[0] if node.level else ""
            yield (base := ".".join(filter(None, [start, node.module])))
            yield from (f"{base}.{alias.name}" for alias in node.names)
