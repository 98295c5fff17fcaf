"""Resolves the field types of a class, including quoted, inherited and generic ones."""

import dataclasses
import inspect
import re
import sys
import typing
from types import ModuleType
from typing import (
    Any,
    Final,
    TypeVar,  # noqa: TID251 - Users' annotations contain them.
    get_args,
    get_origin,
)

import attrs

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
        is_final = not may_be_defined_later(cls.__module__, error)
        raise (ConversionError if is_final else UnresolvedTypeError)(reason) from error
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


def extra_items_type(hint: Any) -> Any:
    """Return the type of the undeclared keys that a ``TypedDict`` allows itself or through a base, or None."""
    for cls, variables in _bind_type_variables(hint, {}).items():
        extra = getattr(cls, "__extra_items__", typing.NoExtraItems)
        if getattr(cls, "__closed__", None) or extra is typing.Never:
            return None
        if extra is not typing.NoExtraItems:
            try:
                extra = evaluate_annotation(extra, _names_of(cls))
            except NameError as error:
                raise UnresolvedTypeError(f"the `extra_items` of {cls.__name__} cannot be found ({error})") from error
            return substitute_variables(extra, variables)
    return None


def _get_class_hints(cls: type) -> dict[str, Any]:
    """Return the evaluated type annotations of a class, including quoted ones. Raises ``NameError``."""
    try:
        return typing.get_type_hints(cls, include_extras=True)
    except NameError:
        if not (dataclasses.is_dataclass(cls) or attrs.has(cls)):
            return typing.get_type_hints(cls, localns=_names_of(cls), include_extras=True)
    # The missing name may belong to a ``ClassVar``, so evaluate only the fields.
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else attrs.fields(cls)
    owners = {field.name: _declaring_class(cls, field.name) for field in fields}
    return {
        name: evaluate_annotation(annotations[name], _names_of(cls) | _names_of(owner))
        for name, owner in owners.items()
        if name in (annotations := annotations_of(owner))
    }


def _names_of(cls: type) -> dict[str, Any]:
    """Return the names that a class's annotations can use. Its module lacks it if it was defined inside a function."""
    parameters = {parameter.__name__: parameter for parameter in cls.__type_params__}
    return {**vars(cls), **vars(sys.modules.get(cls.__module__, typing)), cls.__name__: cls, **parameters}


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
    if isinstance(hint, TypeVar):
        return variables.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ())
    # A bare generic class, such as ``Box``, also has ``__parameters__``, but those are its own variables.
    if not parameters or isinstance(hint, type):
        return hint
    return hint[tuple(variables.get(parameter, parameter) for parameter in parameters)]


_TYPE_CHECKING_BLOCK: Final = re.compile(r"^if (?:\w+\.)?TYPE_CHECKING:.*\n(?:[ \t].*\n|[ \t]*\n)+", re.MULTILINE)


def may_be_defined_later(module_name: str, error: Exception) -> bool:
    """Return whether the name whose absence has caused ``error`` may still appear in the module."""
    module, name = sys.modules.get(module_name), getattr(error, "name", None)
    return module is None or name is None or not is_type_checking_only(module, name)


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
