"""Validates and imports the modules of ``App(include=...)``.

The app cannot import them when it is created, because they import the module that is creating it.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable

from tq.errors import ConfigError, InvalidRequest
from tq.util.app_loading import is_module_missing


def check_module_names(include: Iterable[str]) -> tuple[str, ...]:
    """Return the names as a tuple. Raises ``InvalidRequest`` unless they are a list of absolute module names."""
    requirement = 'must be a list of module names as in an import statement, such as ["shop.tasks"]'
    if isinstance(include, str) or not isinstance(include, Iterable):
        raise InvalidRequest.of("include", include, requirement)
    names = tuple(include)
    for name in names:
        if not isinstance(name, str) or "/" in name or not all(name.split(".")):
            raise InvalidRequest.of("include", name, requirement)
    return names


def import_modules(names: Iterable[str]) -> None:
    """Import the modules in order. Raises ``ConfigError`` if one does not exist. Their own exceptions propagate."""
    for name in names:
        try:
            importlib.import_module(name)
        except ModuleNotFoundError as error:
            if not is_module_missing(name, error):
                raise
            raise ConfigError(
                f"cannot find module {name!r}, which `App(include=...)` lists. Write its full name as in an import "
                'statement, such as "shop.tasks".'
            ) from error
