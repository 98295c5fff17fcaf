"""Resolves a function's type hints. This happens on first use, when all modules have been imported.

Each hint is resolved separately, so that one that only type checkers can see does not affect the others.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Collection
from typing import Any

from tq.serialization.annotations import signature_of
from tq.serialization.codecs import Hints
from tq.serialization.resolve_field_types import evaluate_annotation, is_type_checking_only
from tq.serialization.typed_json import UnresolvedHint


def resolve_hints(function: Callable[..., Any], injected: Collection[str] = ()) -> tuple[Hints, Any]:
    """Return a function's parameter types by name and its result type, leaving out the ``injected`` parameters.

    ``*args`` is typed as a list and ``**kwargs`` as a dict. A default of None makes a type optional.
    """
    unwrapped = inspect.unwrap(function)
    namespace = _annotation_namespace(unwrapped)
    signature = signature_of(function)
    hints = Hints()
    for name, parameter in signature.parameters.items():
        if name in injected:
            continue
        hint = _resolve_annotation(parameter.annotation, namespace)
        # As in `**options: Unpack[Options]` or `*args: *tuple[int, str]`.
        if typing.get_origin(hint) is typing.Unpack:
            hint = typing.get_args(hint)[0]
        elif parameter.kind is parameter.VAR_POSITIONAL:
            hint = list[hint] if not isinstance(hint, UnresolvedHint) else hint  # type: ignore[valid-type]
        elif parameter.kind is parameter.VAR_KEYWORD:
            hint = dict[str, hint] if not isinstance(hint, UnresolvedHint) else hint  # type: ignore[valid-type]
        elif parameter.default is None and hint is not Any and not isinstance(hint, UnresolvedHint):
            hint = _make_optional(hint)
        hints[name] = hint
    return hints, _resolve_annotation(signature.return_annotation, namespace)


def _make_optional(hint: Any) -> Any:
    try:
        return typing.Optional[hint]  # noqa: UP045 - the hint can be any object
    except TypeError:  # The annotation is not a type. That is reported when a value is passed.
        return hint


def _annotation_namespace(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the names that a function's annotations can use: its module's globals and its closure variables."""
    module = sys.modules.get(getattr(function, "__module__", None) or "")
    names = {} if module is None else dict(vars(module))
    names |= getattr(function, "__globals__", {})
    code, cells = getattr(function, "__code__", None), getattr(function, "__closure__", None)
    if code is not None and cells is not None:
        for name, cell in zip(code.co_freevars, cells, strict=True):
            try:
                names[name] = cell.cell_contents
            except ValueError:
                continue  # The variable is not assigned yet.
    return names


def _resolve_annotation(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Evaluate an annotation. Returns ``Any`` if there is none, and an ``UnresolvedHint`` if evaluation fails."""
    if annotation is inspect.Parameter.empty:
        return Any
    try:
        return evaluate_annotation(annotation, namespace)
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        text = annotation if isinstance(annotation, str) else getattr(annotation, "__forward_arg__", str(annotation))
        name = getattr(error, "name", None)
        module = sys.modules.get(namespace.get("__name__", ""))
        # A missing name may still be defined later, unless the module defines it only under `if TYPE_CHECKING`.
        may_resolve_later = module is None or name is None or not is_type_checking_only(module, name)
        return UnresolvedHint(text, str(error), may_resolve_later)
