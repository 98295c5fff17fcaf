"""Finds the import paths of apps and tasks, which name them and let other processes locate them.

A process pool pickles objects. Apps and tasks hold connections and functions that cannot be pickled. They do not need
to be, because the other process can import the same module. They are therefore pickled by reference, like functions.
"""

import sys
from collections.abc import Callable, Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, Self

MAIN_MODULES: Final = ("__main__", "__mp_main__")


class CopiedByReference:
    """A base class for objects that ``copy`` and ``deepcopy`` return unchanged, as they do with functions."""

    __slots__ = ()

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self


def find_import_path(value: object, likely_path: tuple[str, str]) -> tuple[str, str]:
    """Return the ``(module, name)`` of a top-level variable that holds ``value``, trying ``likely_path`` first.

    Raises ``TypeError`` if there is none, as pickle does for any object that it cannot handle.
    """
    if _look_up(*likely_path) is value:
        return likely_path
    path = None
    for path in find_variables(value):
        if path[0] not in MAIN_MODULES:  # Prefer a real module, because `__main__` differs between processes.
            break
    if path is None:
        raise TypeError(
            f"cannot pickle {value!r}: another process can find it only at the top level of a module. Move it there, "
            "or send the task's ID and use `app.handle(id)`."
        )
    return path


def find_variables(value: object) -> Iterator[tuple[str, str]]:
    """Yield the ``(module, name)`` of the first top-level variable that holds ``value`` in each imported module."""
    for module, module_globals in [
        (name, getattr(module, "__dict__", {})) for name, module in list(sys.modules.items())
    ]:
        name = next((name for name, candidate in list(module_globals.items()) if candidate is value), None)
        if name is not None:
            yield module, name


def _look_up(module: str, name: str) -> object:
    """Return the object with this dotted name in an imported module, or None."""
    try:
        return attrgetter(name)(sys.modules[module])
    except KeyError, AttributeError:
        return None


def qualified_name(function: Callable[..., Any]) -> str:
    """Return ``module.function``, with ``__main__`` replaced by its importable name. Raises ``AttributeError``."""
    module = function.__module__
    if module in MAIN_MODULES:
        main = sys.modules[module]
        spec = getattr(main, "__spec__", None)
        module = module_name(module, None if spec is None else spec.name, getattr(main, "__file__", None))
    return f"{module}.{function.__qualname__}"


def is_interactive(function: Callable[..., Any]) -> bool:
    """Return whether a function was defined in a notebook or an interactive session."""
    return getattr(function, "__module__", None) == "__main__" and (
        hasattr(sys, "ps1") or not hasattr(sys.modules["__main__"], "__file__")
    )


def module_name(module: str, spec_name: str | None, file: str | None) -> str:
    """Return the name under which other programs import the module that is running as ``__main__``.

    With ``python -m shop.mail``, the module's spec has that name. With ``python shop/mail.py``, it is derived from the
    enclosing package directories. An interactive session keeps the name ``module``.
    """
    if spec_name is not None and spec_name not in MAIN_MODULES:
        return spec_name.removesuffix(".__main__") if spec_name.endswith(".__main__") else spec_name
    if file is None:
        return module
    path = Path(file).resolve()
    parts = [path.stem]
    for directory in path.parents:
        if not (directory / "__init__.py").exists():
            break
        parts.insert(0, directory.name)
    return ".".join(parts)
