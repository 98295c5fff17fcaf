"""Imports the project's modules that a ``lazy import`` has postponed, because they can declare tasks and schedules.

A library stays unloaded, which is the usual purpose of a lazy import.
"""

import importlib
import sys
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path
from types import LazyImportType
from typing import Final

from tq.util.submission_log import get_submission_logger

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
