"""Formatting of values, types and locations for serialization errors."""

import sys
import types
import typing
from typing import Any, Final, get_args, get_origin

JSON_TYPE_NAMES: Final = {
    str: "a string",
    int: "a number",
    float: "a number",
    bool: "true or false",
    type(None): "null",
    list: "a list",
    dict: "an object",
}
"""How messages refer to each type of JSON value."""
_COMMON_NAMES: Final = frozenset({"UUID", "Decimal", "Fraction", "Path", "date", "datetime", "time", "timedelta"})


def format_location(key: object) -> str:
    """Format a key as ``.name`` if it is an identifier, and otherwise as ``['a key']`` or ``[3]``."""
    return f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r}]"


def short_repr(value: object) -> str:
    """Return the value's ``repr``, truncated to 80 characters."""
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


def with_article(cls: type) -> str:
    """Return a class's name with an indefinite article, such as ``a set`` or ``an Order``."""
    # NumPy's `bool` would be mistaken for Python's.
    name = f"NumPy {cls.__name__}" if cls.__module__ == "numpy" else cls.__name__
    return f"{'an' if name[:1].lower() in 'aeio' else 'a'} {name}"


def class_name(cls: type) -> str:
    """Return a class's name, with its module if it could be mistaken for a standard class that tq supports."""
    is_standard = str(cls.__module__).partition(".")[0] in sys.stdlib_module_names
    return _full_name(cls) if cls.__name__ in _COMMON_NAMES and not is_standard else cls.__name__


def describe_namesake(expected: type, actual: type) -> str:
    """Explain that a value's class is not the expected one, although both have the same name."""
    if _full_name(expected) == _full_name(actual):
        return (
            f"the value belongs to another definition of {_full_name(expected)}. Create the value after its module "
            "has been reloaded, and define the class only once"
        )
    return f"must be {_full_name(expected)}, not {_full_name(actual)}. Convert it to that class"


def _full_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def json_type_name(value: Any) -> str:
    """Name a JSON value's type, such as ``a string`` or ``an object``."""
    return JSON_TYPE_NAMES.get(value.__class__) or with_article(value.__class__)


def type_name(hint: Any) -> str:
    """Format a type hint without module names, such as ``list[Order]``.

    Union tags in serialized data use these names, so the output must not change.
    """
    if hint is None or hint is type(None):
        return "None"
    args, origin = get_args(hint), get_origin(hint)
    if not args or origin is None:
        return (
            getattr(hint, "__name__", None)
            or getattr(hint, "__forward_arg__", None)
            or str(hint).replace("typing.", "")
        )
    if origin is typing.Literal:
        return f"Literal[{', '.join(map(repr, args))}]"
    if origin in (typing.Union, types.UnionType):
        return " | ".join(map(type_name, args))
    names = ", ".join("..." if arg is Ellipsis else type_name(arg) for arg in args)
    return f"{getattr(hint, '__name__', None) or type_name(origin)}[{names}]"
