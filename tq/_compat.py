"""Import paths and public names of earlier releases, which keep working after they have changed.

``_old_paths.txt`` maps each old module path to the current one. Python consults ``OldPathFinder`` only after its own
finders have failed, so imports of current paths cost nothing, and the file is read only when it is needed.

Only the module is aliased. Private names inside it may have changed.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Callable, Sequence
from functools import cache, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar

if TYPE_CHECKING:
    P = ParamSpec("P")
    T = TypeVar("T")

PERMANENT: Final = (
    # The documentation of a release named these modules.
    "tq.client.key_verbs",
    "tq.client.step_verbs",
    "tq.client.streams",
    # Installed entry points name modules of this package, and a stale entry point breaks `import celery`.
    "tq.contrib.under_celery",
    # Step records, task errors and pickles contain the paths of classes in these modules.
    "tq.app.running",
    "tq.app.steps.call",
    "tq.client.cron_verbs",
    "tq.client.group_verbs",
    "tq.client.tasks",
    "tq.worker.steps.writing",
)
"""Old modules and packages that can be imported without a deprecation warning."""


@cache
def old_paths() -> dict[str, str]:
    """Return the current path of every module and package that has moved, by its old path."""
    with open(os.path.join(os.path.dirname(__file__), "_old_paths.txt"), encoding="utf-8") as file:
        return dict(line.split() for line in file if not line.startswith("#"))


def current_path(path: str) -> str:
    """Translate a module path that any release may have stored."""
    return old_paths().get(path, path) if path.startswith("tq.") else path


def stored_path(path: str) -> str:
    """Return the module path to write into a step record, given the module's current ``path``.

    Workers of release 0.3.0 may have to import the stored path, and they know only the old module names. If one of the
    old names in ``PERMANENT`` has moved to ``path``, that old name is returned. Any other path is returned unchanged.
    """
    if not path.startswith("tq."):
        return path
    return next((old for old in PERMANENT if old_paths()[old] == path), path)


def is_permanent(path: str) -> bool:
    """Return whether ``path`` is an old module path that stays supported without a warning, or is inside one."""
    return any(f"{path}.".startswith(f"{prefix}.") for prefix in PERMANENT)


def is_old_package(path: str) -> bool:
    """Return whether ``path`` was a package in an earlier release, which means that a moved module was inside it."""
    return any(old.startswith(f"{path}.") for old in old_paths())


class OldPathFinder:
    """An import finder and loader that resolves old paths to the current modules."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Offer to load the module ``name`` if it is an old path of a module that has moved. Otherwise return None."""
        if current_path(name) == name:
            return None
        # This class does not derive from importlib.abc.Loader, because that module takes 20 ms to import.
        return ModuleSpec(name, self, is_package=is_old_package(name))  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a default module."""

    def exec_module(self, module: ModuleType) -> None:
        """Make the old module name an alias of the module's current path, with a deprecation warning.

        There is no warning for the old names that stay supported permanently. An old package is not aliased, but
        forwards attribute lookups to the current package.
        """
        old = module.__name__
        if is_old_package(old):
            # The package stays an empty placeholder. If it were the current package, Python would find the modules in
            # that directory and execute them a second time under their old names.
            vars(module)["__getattr__"] = lambda name: _package_attribute(old, name)
            return
        if not is_permanent(old):
            warnings.warn(f"{old} has moved: import {current_path(old)}", DeprecationWarning, stacklevel=2)
        sys.modules[old] = import_module(current_path(old))


def _package_attribute(package: str, name: str) -> Any:
    """Return an attribute of a package that has moved, looking it up under the package's current path.

    Special names such as ``__file__`` are not forwarded, and neither are the names of moved submodules.
    """
    if name.startswith("__") or f"{package}.{name}" in old_paths():
        # After this error, `from package import name` tries to import `name` as a submodule, which finds its new path.
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return getattr(import_module(current_path(package)), name)


# ---- Renamed public names ----------------------------------------------------------------------------


def warn_renamed(old: str, new: str, *, depth: int = 1) -> None:
    """Warn that ``old`` is deprecated. The warning points at the code ``depth`` calls above this function's caller."""
    warnings.warn(f"`{old}` is deprecated. Use `{new}` instead.", DeprecationWarning, stacklevel=depth + 2)


def renamed_attribute(old: str, new: str) -> Any:
    """Return a property for the attribute or method ``old``, which warns and forwards to ``new``.

    Assign it under ``if not TYPE_CHECKING``, so that editors do not offer the old name.
    """

    def read(self: object) -> Any:
        warn_renamed(old, new)
        return getattr(self, new)

    def write(self: object, value: object) -> None:
        warn_renamed(old, new)
        setattr(self, new, value)

    return property(read, write, doc=f"Deprecated. Use ``{new}`` instead.")


def renamed_parameters(**new_by_old: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator that accepts keyword arguments under their old names too, with a warning."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            for old, new in new_by_old.items():
                if old in kwargs:
                    if new in kwargs:
                        raise TypeError(f"`{old}=` is the old name of `{new}=`. Pass only `{new}=`.")
                    warn_renamed(f"{old}=", f"{new}=")
                    kwargs[new] = kwargs.pop(old)
            return function(*args, **kwargs)

        vars(call)["renamed_parameters"] = new_by_old
        return call

    return decorate
