"""How messages call values, types and places."""

from __future__ import annotations

import types
import typing
from typing import Any, Final, get_args, get_origin

JSON_TYPE_NAMES: Final = {
    str:
        "a string", int: "a number", float: "a number", bool: "true or false", type(None): "null", list: "a list", dict: "an object",
}  # fmt: skip
"""Of the kinds of JSON."""


def format_location(key: object) -> str:
    """``.name``, or ``['a key']`` of what is no name."""
    return f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r}]"


def short_repr(value: object) -> str:
    """Its repr, at most 80 characters of it."""
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


def with_article(kind: type) -> str:
    """``a set``, ``an Order``."""
    name = kind.__name__
    return f"{'an' if name[:1].lower() in 'aeio' else 'a'} {name}"


def json_type_name(value: Any) -> str:
    """``a string``, ``an object``."""
    return JSON_TYPE_NAMES.get(value.__class__) or with_article(value.__class__)


def type_name(hint: Any) -> str:
    """As it is written, without modules: ``Order``, ``list[Order]``."""
    if hint is None or hint is type(None):
        return "None"
    parts, origin = get_args(hint), get_origin(hint)
    if not parts or origin is None:
        return (
            getattr(hint, "__name__", None)
            or getattr(hint, "__forward_arg__", None)
            or str(hint).replace("typing.", "")
        )
    if origin is typing.Literal:
        return f"Literal[{', '.join(map(repr, parts))}]"
    if origin in (typing.Union, types.UnionType):
        return " | ".join(map(type_name, parts))
    names = ", ".join("..." if part is Ellipsis else type_name(part) for part in parts)
    return f"{getattr(hint, '__name__', None) or type_name(origin)}[{names}]"
