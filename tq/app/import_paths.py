"""Where apps and tasks stand in a module: by that they are named, and found in other processes.

A process pool sends objects as bytes. What these hold (connections, functions) cannot be sent, and need not be: the
other process imports the module as this one did. So a task goes as functions do, by its name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, Self

MAIN_MODULES: Final = ("__main__", "__mp_main__")


class CopiedByReference:
    """Copies are the thing itself, as with functions."""

    __slots__ = ()

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self


def find_import_path(value: object, likely: tuple[str, str]) -> tuple[str, str]:
    """(module, name) where it stands; looked for at a likely place first. Raises
    TypeError, as for all that cannot be sent."""
    if _look_up(*likely) is value:
        return likely
    found = None
    for module, names in [(name, getattr(module, "__dict__", {})) for name, module in list(sys.modules.items())]:
        name = next((name for name, other in list(names.items()) if other is value), None)
        if name is not None:
            found = module, name
            if module not in MAIN_MODULES:  # the program itself may have another name elsewhere
                break
    if found is None:
        raise TypeError(
            f"cannot pickle {value!r}: another process can find it only at the top level of a module. Move it there, "
            "or send the task's ID and use `app.handle(id)`."
        )
    return found


def _look_up(module: str, name: str) -> object:
    """Name: also of a class, and what stands in it."""
    try:
        return attrgetter(name)(sys.modules[module])
    except (KeyError, AttributeError):
        return None


def qualified_name(function: Callable[..., Any]) -> str:
    """``module.function``. Raises AttributeError for what has no name."""
    module = function.__module__
    if module in MAIN_MODULES:
        main = sys.modules[module]
        spec = getattr(main, "__spec__", None)
        module = module_name(module, None if spec is None else spec.name, getattr(main, "__file__", None))
    return f"{module}.{function.__qualname__}"


def module_name(module: str, spec_name: str | None, file: str | None) -> str:
    """What the program that runs as ``__main__`` is called by those who import it.

    ``python -m shop.mail`` knows it; of ``python shop/mail.py`` it is the path through all folders that are packages. A
    session without a file has no other name.
    """
    if spec_name is not None and spec_name not in MAIN_MODULES:
        return spec_name.removesuffix(".__main__") if spec_name.endswith(".__main__") else spec_name
    if file is None:
        return module
    path = Path(file).resolve()
    parts = [path.stem]
    for folder in path.parents:
        if not (folder / "__init__.py").exists():
            break
        parts.insert(0, folder.name)
    return ".".join(parts)
