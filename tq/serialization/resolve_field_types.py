"""Resolves the field types of a class, including quoted, inherited and generic ones."""

from __future__ import annotations

import inspect
import re
import sys
import typing
from types import ModuleType
from typing import Any, Final, get_args, get_origin

from tq.serialization.annotations import annotations_of
from tq.serialization.json_values import ConversionError

TypeVariables = dict[Any, Any]
"""Maps each ``TypeVar`` to the type that is substituted for it."""


class UnresolvedTypeError(ConversionError):
    """A type hint refers to a name that is not defined, or not defined yet."""


class Namespace:
    """The names that are needed to resolve a recursive type alias, attached to the hint as ``Annotated`` metadata.

    An example of such an alias is ``Json = list["Json"] | str``.
    """

    def __init__(self, names: dict[str, Any]) -> None:
        self.names = names


def evaluate_annotation(annotation: Any, names: dict[str, Any]) -> Any:
    """Evaluate an annotation, including its quoted parts, in the namespace ``names``.

    Raises ``NameError`` for an undefined name, and passes on any other exception from the evaluation.
    """
    # ``get_type_hints`` evaluates only an object's annotations, so attach this one to a temporary class.
    holder = type("Holder", (), {"__annotations__": {"hint": annotation}})
    return _attach_namespace(typing.get_type_hints(holder, names, names, include_extras=True)["hint"], names)


def _attach_namespace(hint: Any, names: dict[str, Any]) -> Any:
    """Annotate a hint with ``names`` if it still contains forward references, so that they can be resolved later.

    ``get_type_hints`` leaves such references in a recursive alias.
    """
    return typing.Annotated[hint, Namespace(names)] if "ForwardRef(" in repr(hint) else hint


def field_types(hint: Any) -> dict[str, Any]:
    """Return the type of each field of a dataclass, attrs class, ``TypedDict`` or ``NamedTuple``.

    For a generic class, type variables are replaced with their values, as bound for the class that declares each field.
    Raises ``UnresolvedTypeError`` if a name may be defined later, and ``ConversionError`` if it never will be.
    """
    cls = get_origin(hint) or hint
    try:
        types = _get_class_hints(cls)
    except NameError as error:
        reason = (
            f"{cls.__name__} has a field whose type cannot be found ({error}). Import the type at run time, "
            "not only under `TYPE_CHECKING`"
        )
        defining_module = sys.modules.get(cls.__module__)
        is_never_defined = (
            defining_module is not None
            and error.name is not None
            and is_type_checking_only(defining_module, error.name)
        )
        raise (ConversionError if is_never_defined else UnresolvedTypeError)(reason) from error
    module_names = vars(sys.modules.get(cls.__module__, typing))
    types = {name: _attach_namespace(type_, module_names) for name, type_ in types.items()}
    variables_by_class = _bind_type_variables(hint, {})
    if not any(variables_by_class.values()):  # Neither the class nor its bases have type arguments.
        return types
    # The fallback for variables that a field's declaring class does not bind. Subclasses override their bases here.
    all_variables = {
        variable: type_ for variables in reversed(variables_by_class.values()) for variable, type_ in variables.items()
    }
    return {
        name: substitute_variables(type_, {**all_variables, **variables_by_class[_declaring_class(cls, name)]})
        for name, type_ in types.items()
    }


def _get_class_hints(cls: type) -> dict[str, Any]:
    """Return the evaluated type annotations of a class, including quoted ones. Raises ``NameError``."""
    try:
        return typing.get_type_hints(cls, include_extras=True)
    # The module does not contain a class that was defined inside a function. Add the class and its attributes to the
    # namespace, so that annotations can refer to them.
    except NameError:
        names = {**vars(cls), **vars(sys.modules.get(cls.__module__, typing)), cls.__name__: cls}
        return typing.get_type_hints(cls, localns=names, include_extras=True)


def _bind_type_variables(hint: Any, bindings: dict[Any, TypeVariables]) -> dict[Any, TypeVariables]:
    """Add the type variable values of a generic class and of each of its bases to ``bindings``, and return it."""
    cls = get_origin(hint) or hint
    own_variables = dict(zip(getattr(cls, "__parameters__", ()), get_args(hint), strict=False))
    bindings[cls] = own_variables
    for base in vars(cls).get("__orig_bases__", getattr(cls, "__bases__", ())):
        if isinstance(get_origin(base) or base, type) and get_origin(base) is not typing.Generic:
            _bind_type_variables(substitute_variables(base, own_variables), bindings)
    return bindings


def _declaring_class(cls: type, name: str) -> Any:
    """Return the class that declares a field. A ``TypedDict`` has no bases at run time, so it declares them all."""
    return next((base for base in cls.__mro__ if name in annotations_of(base)), cls)


def substitute_variables(hint: Any, variables: TypeVariables) -> Any:
    """Replace the type variables in a hint with their values."""
    if isinstance(hint, typing.TypeVar):
        return variables.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ())
    # A bare generic class, such as ``Box``, also has ``__parameters__``, but those are its own variables.
    if not parameters or isinstance(hint, type):
        return hint
    return hint[tuple(variables.get(parameter, parameter) for parameter in parameters)]


_TYPE_CHECKING_BLOCK: Final = re.compile(r"^if (?:\w+\.)?TYPE_CHECKING:.*\n(?:[ \t].*\n|[ \t]*\n)+", re.MULTILINE)


def is_type_checking_only(module: ModuleType, name: str) -> bool:
    """Return whether a module defines ``name`` only under ``if TYPE_CHECKING``, so that it never exists at run time."""
    try:
        source = inspect.getsource(module) + "\n"
    except OSError, TypeError:  # The source is unavailable, as in an interactive session.
        return False
    pattern = re.escape(name)
    # This matches a line that defines the name: a class statement, an assignment or an import.
    binding_pattern = rf"^\s*(?:class {pattern}\b|{pattern}\s*(?:[=:,]|$)|.*\bimport\b.*\b{pattern}\b)"
    is_in_block = any(re.search(rf"\b{pattern}\b", block) for block in _TYPE_CHECKING_BLOCK.findall(source))
    return is_in_block and not re.search(binding_pattern, _TYPE_CHECKING_BLOCK.sub("", source), re.MULTILINE)
