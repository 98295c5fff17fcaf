"""The types of the fields of a class, whatever way they were written: quoted,
inherited, with the parameters of a generic."""

from __future__ import annotations

import inspect
import re
import sys
import typing
from types import ModuleType
from typing import Any, Final, get_args, get_origin

from tq.app.serialization.annotations import annotations_of
from tq.app.serialization.json_values import ConversionError

TypeVariables = dict[Any, Any]
"""TypeVar -> what stands for it."""


class UnresolvedTypeError(ConversionError):
    """A hint names what is not there, or not yet."""


class Namespace:
    """Stands in ``Annotated``, beside a type that names itself
    (``Json = list["Json"] | str``): where its names are found."""

    def __init__(self, found: dict[str, Any]) -> None:
        self.names = found


def evaluate_annotation(annotation: Any, names: dict[str, Any]) -> Any:
    """As a type, with all that is quoted. Raises NameError, and what else evaluating it does."""
    holder = type("Holder", (), {"__annotations__": {"hint": annotation}})
    return _attach_namespace(typing.get_type_hints(holder, names, names, include_extras=True)["hint"], names)


def _attach_namespace(hint: Any, names: dict[str, Any]) -> Any:
    """``get_type_hints`` leaves a name quoted where it stands in itself."""
    return typing.Annotated[hint, Namespace(names)] if "ForwardRef(" in repr(hint) else hint


def field_types(hint: Any) -> dict[str, Any]:
    """Field -> type, of a dataclass, attrs class, TypedDict or NamedTuple. Raises Unknown."""
    kind = get_origin(hint) or hint
    try:
        found = _get_class_hints(kind)
    except NameError as error:
        why = f"{kind.__name__} has a field whose type cannot be found ({error}). Import the type at run time, not only under `TYPE_CHECKING`"
        home = sys.modules.get(kind.__module__)
        is_lost = home is not None and error.name is not None and is_type_checking_only(home, error.name)
        raise (ConversionError if is_lost else UnresolvedTypeError)(why) from error
    module = vars(sys.modules.get(kind.__module__, typing))
    found = {name: _attach_namespace(type_, module) for name, type_ in found.items()}
    bound = _bind_type_variables(hint, {})
    if not any(bound.values()):
        return found
    of_all = {variable: type_ for variables in reversed(bound.values()) for variable, type_ in variables.items()}
    return {
        name: substitute_variables(type_, {**of_all, **bound[_declaring_class(kind, name)]})
        for name, type_ in found.items()
    }


def _get_class_hints(kind: type) -> dict[str, Any]:
    try:
        return typing.get_type_hints(kind, include_extras=True)
    except NameError:  # a class within a function: it may name itself, and what stands in it
        names = {**vars(kind), **vars(sys.modules.get(kind.__module__, typing)), kind.__name__: kind}
        return typing.get_type_hints(kind, localns=names, include_extras=True)


def _bind_type_variables(hint: Any, found: dict[Any, TypeVariables]) -> dict[Any, TypeVariables]:
    """Of a generic class and each that it inherits from, what its variables stand for."""
    kind = get_origin(hint) or hint
    own = dict(zip(getattr(kind, "__parameters__", ()), get_args(hint), strict=False))
    found[kind] = own
    for base in vars(kind).get("__orig_bases__", getattr(kind, "__bases__", ())):
        if isinstance(get_origin(base) or base, type) and get_origin(base) is not typing.Generic:
            _bind_type_variables(substitute_variables(base, own), found)
    return found


def _declaring_class(kind: type, name: str) -> Any:
    """Which class declares the field. A TypedDict keeps no bases: it declares all."""
    return next((one for one in kind.__mro__ if name in annotations_of(one)), kind)


def substitute_variables(hint: Any, variables: TypeVariables) -> Any:
    if isinstance(hint, typing.TypeVar):
        return variables.get(hint, hint)
    names = getattr(hint, "__parameters__", ())
    if not names or isinstance(hint, type):
        return hint
    return hint[tuple(variables.get(name, name) for name in names)]


_TYPE_CHECKING_BLOCK: Final = re.compile(r"^if (?:\w+\.)?TYPE_CHECKING:.*\n(?:[ \t].*\n|[ \t]*\n)+", re.MULTILINE)


def is_type_checking_only(module: ModuleType, name: str) -> bool:
    """It stands under ``if TYPE_CHECKING`` and nowhere else, so it will never be there."""
    try:
        source = inspect.getsource(module) + "\n"
    except (OSError, TypeError):  # typed into an interpreter
        return False
    word = re.escape(name)
    bound = rf"^\s*(?:class {word}\b|{word}\s*(?:[=:,]|$)|.*\bimport\b.*\b{word}\b)"
    is_in_block = any(re.search(rf"\b{word}\b", block) for block in _TYPE_CHECKING_BLOCK.findall(source))
    return is_in_block and not re.search(bound, _TYPE_CHECKING_BLOCK.sub("", source), re.MULTILINE)
