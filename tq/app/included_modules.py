"""Validates and imports the modules of ``App(include=...)``.

The app cannot import them when it is created, because they import the module that is creating it.
"""

import importlib
import sys
from collections.abc import Callable, Iterable, Iterator
from importlib.util import find_spec
from pathlib import Path
from types import LazyImportType, ModuleType
from typing import Final

from tq.app.task import BoundTask
from tq.calls.interfaces import AppInterface
from tq.errors import ConfigError, InvalidRequest
from tq.runtime.frames import current_frames, module_of
from tq.util.app_loading import is_module_missing
from tq.util.submission_log import get_submission_logger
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


# ---- Lazy imports ----
# Imports the project's modules that a ``lazy import`` has postponed, because they can declare tasks and schedules.
#
# A library stays unloaded, which is the usual purpose of a lazy import.

_LIBRARY_DIRECTORIES: Final = frozenset({"site-packages", "dist-packages"})


class LazyImports:
    """Tries each postponed import at most once."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._failed: set[str] = set()

    def import_project_modules(self, own_modules: Iterable[str]) -> None:
        """Import the modules, and then those that they import lazily. A failure is only logged.

        The packages of ``own_modules`` belong to the project even if they are installed like a library.
        """
        if sys.lazy_modules <= self._seen:
            return
        own_packages = {name.partition(".")[0] for name in own_modules}
        while names := sys.lazy_modules - self._seen:
            self._seen |= names
            packages = {name.partition(".")[0] for name in names} - {"tq", "__main__"}
            project = {name for name in packages if name in own_packages or _is_project_package(name)}
            for name in sorted(names):
                if name.partition(".")[0] in project:
                    self._import_with_parents(name)

    def _import_with_parents(self, name: str) -> None:
        current = ""
        for part in name.split("."):
            parent, current = current, f"{current}.{part}" if current else part
            if current in self._failed:
                return
            try:
                if current not in sys.modules and not _import_if_module(current, parent, part):
                    return
            except (Exception, SystemExit) as error:  # noqa: BLE001 - The program may never use the module.
                self._failed.add(current)
                get_submission_logger("tq.app").warning(
                    "tq: cannot import the module %s, which your code imports lazily, so any tasks and schedules that "
                    "it declares may be missing. If it has some, make it importable in this process. The error was %r.",
                    current,
                    error,
                )
                return


def _import_if_module(name: str, parent: str, attribute: str) -> bool:
    """Import ``name``. Return False if it is not a module, as in ``lazy from module import function``."""
    names = vars(sys.modules[parent]) if parent else {}
    if (parent and "__path__" not in names) or find_spec(name) is None:
        return False
    if attribute not in names:
        importlib.import_module(name)
    elif type(names[attribute]) is LazyImportType:
        # An import would overwrite the name that `lazy from .charge import charge` has bound in the package.
        getattr(sys.modules[parent], attribute)
    return name in sys.modules


def _is_project_package(name: str) -> bool:
    """Return whether a top-level package exists, and is neither a part of Python nor an installed library."""
    if name in sys.stdlib_module_names:
        return False
    try:
        spec = find_spec(name)
    except ValueError:  # The module is a stand-in without a spec.
        return False
    if spec is None:
        return False
    locations = list(spec.submodule_search_locations or filter(None, [spec.origin]))
    return bool(locations) and not any(_is_installed(Path(location)) for location in locations)


def _is_installed(path: Path) -> bool:
    if not _LIBRARY_DIRECTORIES.isdisjoint(path.parts):
        return True
    # `pip install --target` puts libraries next to the project's own modules.
    records = (record.read_text("utf-8", "replace") for record in path.parent.glob("*.dist-info/RECORD"))
    return any(line.startswith((f"{path.name}/", f"{path.name},")) for text in records for line in text.splitlines())
