"""Validates and imports the modules of ``App(include=...)``.

The app cannot import them when it is created, because they import the module that is creating it.
"""

import importlib
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType

from tq.app.lazy_imports import LazyImports
from tq.app.task import BoundTask
from tq.calls.interfaces import AppInterface
from tq.errors import ConfigError, InvalidRequest
from tq.runtime.frames import current_frames, module_of
from tq.util.app_loading import is_module_missing
from tq.util.warn_once import OnceLogger


class IncludedModules:
    """The modules that one app lists."""

    def __init__(self, app: AppInterface, include: Iterable[str]) -> None:
        self._app = app
        self._names = _check_names(include)
        self._failed: set[str] = set()
        self._log = OnceLogger()
        self._lazy_imports = LazyImports()
        self._creator = next((name for name in map(module_of, current_frames()) if not name.startswith("tq.app.")), "")

    def import_all(self) -> None:
        """Import the modules in order, and then the project's lazy imports. The listed modules' exceptions propagate.

        Raises ``ConfigError`` if one does not exist, or declares tasks only on other apps.
        """
        for name in self._names:
            apps = _list_declaring_apps(_import(name))
            if apps and self._app not in apps:
                raise ConfigError(
                    f"`App(include=...)` lists the module {name!r}, but that module declares its tasks on another app, "
                    "so neither those tasks nor their schedules would run. Import this app in that module instead of "
                    "creating a second one. If this app is in the script that you run, move it to its own module."
                )
        self._lazy_imports.import_project_modules(self._iter_own_modules())

    def _iter_own_modules(self) -> Iterator[str]:
        yield self._creator
        yield from self._names
        for definition in list(self._app.definitions.values()):
            yield getattr(definition.function, "__module__", None) or ""

    def import_until(self, is_declared: Callable[[], bool]) -> None:
        """Import modules until one has declared a result's type.

        A process that only reads results may lack the workers' libraries, so a failure is logged instead of raised.
        """
        for name in self._names:
            if is_declared():
                return
            if name in self._failed:
                continue
            try:
                _import(name)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - A module can raise anything.
                self._failed.add(name)
                self._log.warn(
                    name,
                    "tq: cannot import the module %s, which `App(include=...)` lists, so the results of its tasks are "
                    "not converted to their declared types. Make it importable in this process. The error was %r.",
                    name,
                    error,
                )


def _check_names(include: Iterable[str]) -> tuple[str, ...]:
    requirement = 'must be a list of module names as in an import statement, such as ["shop.tasks"]'
    if isinstance(include, str) or not isinstance(include, Iterable):
        raise InvalidRequest.of("include", include, requirement)
    names = tuple(include)
    for name in names:
        if not isinstance(name, str) or "/" in name or not all(name.split(".")):
            raise InvalidRequest.of("include", name, requirement)
    return names


def _import(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if not is_module_missing(name, error):
            raise
        raise ConfigError(
            f"cannot find module {name!r}, which `App(include=...)` lists. Write its full name as in an import "
            'statement, such as "shop.tasks".'
        ) from error


def _list_declaring_apps(module: ModuleType) -> list[object]:
    """Return the app of each task that the module defines, or imports from its own submodules."""
    # `isinstance` would evaluate lazy proxies, such as Django's settings.
    tasks = [value for value in list(vars(module).values()) if issubclass(type(value), BoundTask)]
    return [task.app for task in tasks if f"{task.__module__}.".startswith(f"{module.__name__}.")]
