"""What a function declares, found when it is first asked for: by then all modules are there.

Each hint is found for itself, so that one which only type checkers can see spoils no other.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Collection
from typing import Any

from tq.app.serialization.annotations import signature_of
from tq.app.serialization.class_fields import evaluate_annotation, is_type_checking_only
from tq.app.serialization.codecs import Hints
from tq.app.serialization.typed_json import UnresolvedHint


def resolve_hints(function: Callable[..., Any], filled: Collection[str] = ()) -> tuple[Hints, Any]:
    """(types by parameter, type of the result). filled: parameters to leave out."""
    inner = inspect.unwrap(function)
    scope = _annotation_namespace(inner)
    signature = signature_of(function)
    hints = Hints()
    for name, parameter in signature.parameters.items():
        if name in filled:
            continue
        hint = _resolve_annotation(parameter.annotation, scope)
        if typing.get_origin(hint) is typing.Unpack:  # of **options: Unpack[Options], or *args: *tuple[int, str]
            hint = typing.get_args(hint)[0]
        elif parameter.kind is parameter.VAR_POSITIONAL:
            hint = list[hint] if not isinstance(hint, UnresolvedHint) else hint  # type: ignore[valid-type]
        elif parameter.kind is parameter.VAR_KEYWORD:
            hint = dict[str, hint] if not isinstance(hint, UnresolvedHint) else hint  # type: ignore[valid-type]
        elif parameter.default is None and hint is not Any and not isinstance(hint, UnresolvedHint):
            hint = _make_optional(hint)
        hints[name] = hint
    return hints, _resolve_annotation(signature.return_annotation, scope)


def _make_optional(hint: Any) -> Any:
    try:
        return typing.Optional[hint]  # noqa: UP045 - of any object
    except TypeError:  # it is no type: refused when a value is given
        return hint


def _annotation_namespace(function: Callable[..., Any]) -> dict[str, Any]:
    """The names that its annotations may use: those of its module, and what it holds of the functions around it."""
    names = dict(vars(sys.modules[function.__module__])) if function.__module__ in sys.modules else {}
    names |= getattr(function, "__globals__", {})
    code, cells = getattr(function, "__code__", None), getattr(function, "__closure__", None)
    if code is not None and cells is not None:
        for name, cell in zip(code.co_freevars, cells, strict=True):
            try:
                names[name] = cell.cell_contents
            except ValueError:
                continue  # not bound yet
    return names


def _resolve_annotation(annotation: Any, scope: dict[str, Any]) -> Any:
    if annotation is inspect.Parameter.empty:
        return Any
    try:
        return evaluate_annotation(annotation, scope)
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        text = annotation if isinstance(annotation, str) else getattr(annotation, "__forward_arg__", str(annotation))
        name = getattr(error, "name", None)
        module = sys.modules.get(scope.get("__name__", ""))
        may_come = module is None or name is None or not is_type_checking_only(module, name)
        return UnresolvedHint(text, str(error), may_come)
