"""Resolves a function's type hints. This happens on first use, when all modules have been imported.

Each hint is resolved separately, so that one that only type checkers can see does not affect the others.
"""

import annotationlib
import inspect
import sys
import typing
from collections.abc import Callable, Collection
from typing import Any

from tq.serialization.annotations import signature_of
from tq.serialization.codecs import Hints
from tq.serialization.resolve_field_types import evaluate_annotation, may_be_defined_later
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
    """Return the names that a function's annotations can use: its globals, closure variables and type parameters."""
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
    return names | {parameter.__name__: parameter for parameter in getattr(function, "__type_params__", ())}


def _resolve_annotation(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Evaluate an annotation. Returns ``Any`` if there is none, and an ``UnresolvedHint`` if evaluation fails."""
    if annotation is inspect.Parameter.empty:
        return Any
    try:
        return evaluate_annotation(annotation, namespace)
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        if isinstance(annotation, annotationlib.ForwardRef):
            annotation = annotation.evaluate(format=annotationlib.Format.STRING)
        return UnresolvedHint(str(annotation), str(error), may_be_defined_later(namespace.get("__name__", ""), error))
