"""Hashes a task's code and the globals that it names, so that a map notices an edit.

Comments, layout, docstrings and decorators do not count. Credentials are left out, even from the hashes, so that they
can be rotated. Recognizing them is a guess, so the function's code salts each hash of a global. A results file does not
contain that code, and therefore does not suffice to test guesses at a weak secret.

Values are only read: no property, serializer or constructor is called.
"""

import ast
import enum
import inspect
import json
import re
import string
import sys
import textwrap
from collections import ChainMap, UserDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from fractions import Fraction
from functools import cached_property, lru_cache, partial
from hashlib import sha256
from numbers import Number
from pathlib import PurePath
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final
from uuid import UUID

from tq.serialization.layouts import LAYOUTS
from tq.util.credentials import has_credential

DEPTH_MAX: Final = 50
_PRINTABLE: Final = (Number, type(None), PurePath, date, time, timedelta, UUID)
_MAPPINGS: Final = (dict, MappingProxyType, ChainMap, UserDict, frozendict)
_MISSING = sentinel("_MISSING")
_CREDENTIAL_SYNTAX: Final = re.compile(r"""[:=]|['"],|tql?_""")  # A header, a URL, a parameter, a pair or tq's own key.
_SAMPLE_KEY: Final = "Ab1" * 8  # It counts as a credential even under an ambiguous name, such as `token`.


def hash_code(function: Callable[..., Any]) -> str:
    """Hash the function's body, and the functions and upper-case constants of its own module that it names.

    This hash is a stored format.
    """
    parts: dict[str, str] = {}
    _collect("", inspect.unwrap(function), parts)
    return sha256(json.dumps(sorted(parts.items())).encode()).hexdigest() if parts else ""


def _collect(name: str, function: Any, parts: dict[str, str]) -> None:
    if (body := _parse_body(function)) is None:
        return
    parts[name] = ast.unparse(body)
    for used in {each.id for each in ast.walk(body) if isinstance(each, ast.Name)} - parts.keys():
        value = function.__globals__.get(used)
        if callable(value) and "__wrapped__" in getattr(value, "__dict__", ()):  # A step, a task or a cached function
            value = inspect.unwrap(value)
        if inspect.isfunction(value) and value.__globals__ is function.__globals__:
            _collect(used, value, parts)
        elif used.isupper() and isinstance(value, str | int | float | tuple) and not has_credential(used, value):
            with suppress(TypeError, ValueError):  # JSON has a limit on an integer's digits.
                parts[used] = json.dumps(value)


def _parse_body(function: Any) -> ast.Module | None:
    try:
        node = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    except OSError, TypeError, SyntaxError:  # It has no source of its own.
        return None
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return None
    return ast.Module(node.body[ast.get_docstring(node) is not None :], [])


def hash_globals(function: Callable[..., Any]) -> dict[str, str]:
    """Hash each global that the function names, directly or through the functions and classes of its own module.

    The keys are the names as the code spells them, such as ``prompt`` or ``args.model``.
    """
    function = inspect.unwrap(function)
    if type(function) is not FunctionType:
        return {}
    reader = _Reader(function.__globals__)
    code = reader.read_code(function)
    return {name: _digest(code + digest)[:16] for name, digest in reader.hashes.items()}


def _digest(text: str) -> str:
    return sha256(text.encode(errors="backslashreplace")).hexdigest()


class _Reader:
    """Describes the values that the functions of one module use."""

    def __init__(self, module: dict[str, Any]) -> None:
        self.hashes: dict[str, str] = {}
        self._module = module
        self._read_functions: set[FunctionType] = set()
        # The containers of the current global, by ID and name. A graph has exponentially many paths to each of them.
        # Holding a container keeps its ID unique.
        self._described: dict[tuple[int, str], tuple[str, object]] = {}

    def read_code(self, function: FunctionType) -> str:
        """Hash the globals that a function names, and return its code."""
        body, codes = _parse_body(function), list(_iter_codes(function.__code__))
        if function not in self._read_functions:
            self._read_functions.add(function)
            paths = [[name] for code in codes for name in code.co_names] if body is None else _list_paths(body)
            # A script's variable can have the name of a parameter or a local variable.
            names = {name for code in codes for name in {*code.co_names} - {*code.co_varnames, *code.co_cellvars}}
            for name, *attributes in sorted(paths):
                if name in names and name in self._module and not name.startswith("__"):
                    self._read_global(name, attributes)
        if body is not None:
            return ast.unparse(body)
        return repr(
            [[code.co_names, [each for each in code.co_consts if type(each) in (str, int, float)]] for code in codes]
        )

    def _read_global(self, name: str, attributes: list[str]) -> None:
        """Hash a global. Of a module, a class or an object, hash only the attribute that the code reads."""
        value = self._module[name]
        for attribute in attributes:
            if type(value) is ModuleType and value.__name__.partition(".")[0] in sys.stdlib_module_names:
                return  # Its state, such as `sys.argv`, describes the process.
            part = inspect.getattr_static(value, attribute, _MISSING)
            if part is _MISSING or (hasattr(type(part), "__get__") and type(value) is not ModuleType):
                break  # A method or a property can use the whole object.
            name, value = f"{name}.{attribute}", part
        if name not in self.hashes:
            self.hashes[name] = ""  # The value may be a function that names itself.
            outer, self._described = self._described, {}
            self.hashes[name] = _digest(self._describe(name.rpartition(".")[2], value, ()))
            self._described = outer

    def _describe(self, name: str, value: Any, parents: tuple[int, ...]) -> str:
        """Return a text that is equal in two processes if the value is. That of an opaque object is constant."""
        cls: Any = type(value)  # `isinstance` would evaluate a lazy proxy.
        if cls is str:
            return repr(_without_credentials(name, value))
        if cls is int:
            return hex(value)  # `str` has a limit on digits.
        if cls is float:
            return str(value)
        if issubclass(cls, enum.Enum):
            return f"{value.name}={self._describe(name, value.value, parents)}"
        if issubclass(cls, (bytes, bytearray)):
            if not (value.isascii() or _may_name_credential(name)):
                return sha256(value).hexdigest()
            return repr(_without_credentials(name, value.decode("latin-1")))
        if issubclass(cls, str):
            return repr(_without_credentials(name, str.__str__(value)))
        if issubclass(cls, (int, Fraction)):
            return f"{value.numerator:x}/{value.denominator:x}"
        if cls is range:
            return f"{value.start:x}:{value.stop:x}:{value.step:x}"
        if issubclass(cls, _PRINTABLE):
            return str(value)
        if id(value) in parents or len(parents) > DEPTH_MAX:
            return ""
        if described := self._described.get((id(value), name)):
            return described[0]
        parents = (*parents, id(value))
        parts = [
            f"{key}:{self._describe(label, part, parents)}" for key, label, part in self._split(name, value, parents)
        ]
        text = _digest(",".join(sorted(parts) if issubclass(cls, (set, frozenset)) else parts))
        self._described[id(value), name] = text, value
        return text

    def _split(self, name: str, value: Any, parents: tuple[int, ...]) -> list[tuple[str, str, Any]]:
        """Return the key of each part of a value, the name that may mark the part as a credential, and the part."""
        cls: Any = type(value)
        if issubclass(cls, _MAPPINGS):
            return [
                (self._describe("", key, parents), key if type(key) is str else name, item)
                for key, item in list(value.items())
            ]
        if issubclass(cls, tuple) and hasattr(cls, "_fields"):
            return _named(zip(cls._fields, value, strict=True))
        if issubclass(cls, (list, tuple, deque, set, frozenset)):
            items = list(value)
            if len(items) == 2 and type(items[0]) is str and not issubclass(cls, (set, frozenset)):
                return [
                    ("", name, items[0]),
                    ("", f"{name}_{items[0]}" if _has_credential(items[0], "x") else name, items[1]),
                ]
            return [("", name, item) for item in items]
        return _named(self._list_attributes(value))

    def _list_attributes(self, value: Any) -> Iterable[tuple[str, Any]]:
        cls: Any = type(value)
        if cls is FunctionType and value.__globals__ is self._module:
            cells = []
            for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
                with suppress(ValueError):  # The variable has no value yet.
                    cells.append((name, cell.cell_contents))
            positional = value.__code__.co_varnames[: value.__code__.co_argcount]
            defaults = zip(reversed(positional), reversed(value.__defaults__ or ()), strict=False)
            return [("", self.read_code(value)), *defaults, *(value.__kwdefaults__ or {}).items(), *cells]
        if cls in _WRAPPERS:
            return [(name, getattr(value, name)) for name in _WRAPPERS[cls]]
        if issubclass(cls, type):
            own = [each for each in value.__mro__ if each.__module__ == self._module.get("__name__")]
            fields = getattr(value, "model_fields", {}) if own and LAYOUTS[value].is_model else {}
            return [
                *(item for each in own for item in vars(each).items() if _is_written_by_hand(*item)),
                *((name, [field.default, field.description]) for name, field in fields.items()),
            ]
        attributes = inspect.getattr_static(value, "__dict__", None) and object.__getattribute__(value, "__dict__")
        if attributes and "__wrapped__" in attributes:  # A step, a task or a cached function
            return [("", attributes["__wrapped__"])]
        if cls.__module__.partition(".")[0] == "tq":
            return []
        is_own = cls.__module__ == self._module.get("__name__")
        names = LAYOUTS[cls].fields
        if not names and (is_own or issubclass(cls, SimpleNamespace) or cls.__module__ == "argparse"):
            names = (*list(attributes or ()), *getattr(cls, "__slots__", ()))
        stored = [(name, _read_attribute(value, name)) for name in names]
        return [("", cls), *stored] if is_own else stored


_WRAPPERS: Final[dict[type, tuple[str, ...]]] = {
    partial: ("func", "args", "keywords"),
    MethodType: ("__func__", "__self__"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget",),
    cached_property: ("func",),
    re.Pattern: ("pattern", "flags"),
    string.Template: ("template",),
}


def _named(attributes: Iterable[tuple[str, Any]]) -> list[tuple[str, str, Any]]:
    return [(name, name, value) for name, value in attributes]


def _read_attribute(value: Any, name: str) -> Any:
    part = inspect.getattr_static(value, name, None)
    if inspect.ismemberdescriptor(part):  # A slot
        return getattr(value, name, None)
    return part


def _is_written_by_hand(name: str, value: Any) -> bool:
    """Return whether a class's attribute is data or a method, and not the bookkeeping of Python or a library."""
    if type(value) is FunctionType:
        return not name.startswith("__annotate") and not value.__code__.co_filename.startswith("<string")
    return not (name.startswith("_") and name.endswith("_")) and name != "_abc_impl"


def _without_credentials(name: str, text: str) -> str:
    """Return a text without the words, or else the lines, that look like credentials. The rest may be a prompt."""
    if not _has_credential(name, text):
        return text
    lines = [" ".join(word for word in line.split() if not _has_credential(name, word)) for line in text.splitlines()]
    return "\n".join(line for line in lines if not _has_credential(name, line))


def _has_credential(name: str, text: str) -> bool:
    """Call ``has_credential`` only if it can succeed, because a global can have millions of strings."""
    return (_may_name_credential(name) or _CREDENTIAL_SYNTAX.search(text) is not None) and has_credential(name, text)


@lru_cache(maxsize=1_024)
def _may_name_credential(name: str) -> bool:
    return has_credential(name, _SAMPLE_KEY)


def _iter_codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_codes(constant)


def _list_paths(node: ast.AST) -> list[list[str]]:
    """Return each name in the code, followed by the attributes that are read from it."""
    attributes: list[str] = []
    while isinstance(node, ast.Attribute):
        attributes.insert(0, node.attr)
        node = node.value
    if isinstance(node, ast.Name):
        return [[node.id, *attributes]]
    return [path for child in ast.iter_child_nodes(node) for path in _list_paths(child)]
