"""Keeps an application's tools from resolving tq's lazy imports at the wrong time.

tq uses ``lazy import`` for optional libraries and for cycles, so these imports must stay lazy:

- Python asks the application's ``sys.set_lazy_imports_filter`` about the imports of libraries too.
- freezegun reads every name that ``dir`` lists in every module, after it has replaced ``datetime``. A library that is
  imported at that moment keeps the fake class. SQLAlchemy then rejects ``Mapped[datetime]``.
"""

import sys
from collections.abc import Callable
from types import LazyImportType

type Filter = Callable[[str | None, str, tuple[str, ...] | None], bool]


class _OwnImportFilter:
    """Exempts tq's modules from the application's filter, which still decides all other imports."""

    def __init__(self, other: Filter | None) -> None:
        self._other = other

    def __call__(self, importer: str | None, name: str, fromlist: tuple[str, ...] | None) -> bool:
        if importer is not None and importer.partition(".")[0] == "tq" and importer in sys.modules:
            names = vars(sys.modules[importer])
            names.setdefault("__dir__", lambda: _list_resolved(names))
            return True
        return self._other is None or self._other(importer, name, fromlist)


class _FilterKeeper:
    """An import finder that finds nothing. It lets tq wrap a filter that the application sets after importing tq."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name.startswith("tq."):
            _wrap_filter()


def protect_lazy_imports() -> None:
    """Protect the lazy imports that tq's modules run from now on."""
    _wrap_filter()
    sys.meta_path.insert(0, _FilterKeeper())


def hide_lazy_import(names: dict[str, object], name: str) -> None:
    """Move a lazy import from a module's ``names`` to its ``__getattr__``.

    ``mock.patch`` reads the module's ``__dict__``. If it finds a lazy import of a coroutine function there, it creates
    a mock that cannot be awaited.
    """
    postponed = {name: names.pop(name)}

    def resolve(attribute: str) -> object:
        if attribute not in postponed:
            raise AttributeError(f"module {names['__name__']!r} has no attribute {attribute!r}")
        value = postponed[attribute]
        return value.resolve() if type(value) is LazyImportType else value

    names["__getattr__"] = resolve


def _wrap_filter() -> None:
    current = sys.get_lazy_imports_filter()
    if not isinstance(current, _OwnImportFilter):
        sys.set_lazy_imports_filter(_OwnImportFilter(current))


def _list_resolved(names: dict[str, object]) -> list[str]:
    return [name for name, value in names.copy().items() if type(value) is not LazyImportType]
