"""Values as their type hints declare them, to what JSON carries and back.

Theory. A hint becomes a tree of carriers, one for each type in it (``converters.py``), once, when its task is declared.
Scalars (``str``, ``int | None``) pass as they are and only their class is looked at. Nothing declared (``Any``) passes
what JSON carries exactly, see ``plain``.

Everything else is read back at once when it is to be sent, by what the other side will do, and compared with what was
given: classes of users do what they like when they are made. What would not arrive as it was is refused here, at the
submit, with its place. That holds for what nobody thought of. And what arrives is not made to fit either: containers
and scalars must have their JSON kind, a class must have no fields that it does not know.

Rejected: to look at values by their class alone (both sides would have to name classes on the wire); cattrs, which we
use for the configuration: it keeps hooks by types that it takes for equal (``A | B`` and ``B | A``), forgets what a
type that holds itself declares, and does not find quoted names.
"""

from __future__ import annotations

import collections
import collections.abc as abc
import dataclasses
import datetime
import enum
import inspect
import math
import sys
import typing
from functools import partial
from typing import Any, Final, get_args, get_origin

import attrs

from tq.app.serialization.class_fields import (
    Namespace,
    UnresolvedTypeError,
    evaluate_annotation,
    field_types,
    substitute_variables,
)
from tq.app.serialization.converters import (
    NONE,
    SCALAR_TYPES,
    Converter,
    EnumConverter,
    ForwardConverter,
    LiteralConverter,
    MappingConverter,
    PydanticConverter,
    RecordConverter,
    RecordField,
    ScalarConverter,
    ScalarSubclassConverter,
    SequenceConverter,
    SetConverter,
    TupleConverter,
    TypedDictConverter,
    UntypedConverter,
)
from tq.app.serialization.error_text import type_name
from tq.app.serialization.json_values import DEPTH_MAX, ConversionError, call_converter, find_problem
from tq.app.serialization.pydantic_models import is_model
from tq.app.serialization.roundtrip import find_difference
from tq.app.serialization.scalars import LEAF_CONVERTERS
from tq.app.serialization.unions import OptionalConverter, UnionConverter, is_union, memoize_conversions, union_members


@attrs.frozen
class UnresolvedHint:
    """Stands for a hint that names what cannot be found. may_come: it may be defined later."""

    text: str
    reason: str
    may_resolve_later: bool = True


class RoundTripConverter(Converter):
    """What is to be sent is read back, and compared."""

    def __init__(self, carrier: Converter, *, is_recursive: bool) -> None:
        self._inner = carrier
        self._is_recursive = is_recursive

    def to_json(self, value: Any) -> Any:
        return self._convert(self._to_verified_json, value)

    def from_json(self, plain: Any) -> Any:
        return self._convert(self._inner.from_json, plain)

    def _convert(self, way: abc.Callable[[Any], Any], value: Any) -> Any:
        try:
            if not self._is_recursive:
                return call_converter(way, value)
            with memoize_conversions():
                return call_converter(way, value)
        except RecursionError as error:
            raise ConversionError(f"the value is nested deeper than {DEPTH_MAX} levels, or contains itself") from error

    def _to_verified_json(self, value: Any) -> Any:
        plain = self._inner.to_json(value)
        fault = None if self._inner.verifies_round_trip else find_difference(value, self._inner.from_json(plain))
        if fault is None and self._is_recursive:
            fault = find_problem(plain)
        if fault is not None:
            raise ConversionError(fault.reason, fault.location)
        return plain


class FlatContainerConverter(Converter):
    """A list of scalars, or a dict of them by text: if that is what it is, it is
    carried as it is. All else is for ``other``."""

    def __init__(self, kind: type, scalar: ScalarConverter, other: Converter) -> None:
        self._cls = kind
        self._item_types = scalar.passthrough_types
        self._has_floats = scalar.has_floats
        self._fallback = other

    def _is_flat(self, value: Any) -> bool:
        if value.__class__ is not self._cls:
            return False
        items: Any = value
        if self._cls is dict:
            if not set(map(type, items)) <= _ONLY_STR:
                return False
            items = items.values()
        kinds = set(map(type, items))
        if float in kinds and self._has_floats:
            kinds.remove(float)
            return kinds <= self._item_types and all(map(math.isfinite, items))
        return kinds <= self._item_types

    def to_json(self, value: Any) -> Any:
        return value if self._is_flat(value) else self._fallback.to_json(value)

    def from_json(self, plain: Any) -> Any:
        return plain if self._is_flat(plain) else self._fallback.from_json(plain)


def build_converter(hint: Any) -> Converter:
    """Raises Unfit for a hint whose values cannot be carried, and Unknown if it names what cannot be found."""
    maker = _ConverterBuilder()
    carrier = maker.build(hint)
    if isinstance(carrier, (UntypedConverter, ScalarConverter)):
        return carrier
    exact = RoundTripConverter(carrier, is_recursive=maker.is_recursive)
    hint = unwrap_hint(hint)
    parts = [unwrap_hint(part) for part in get_args(hint)]
    kind = _FLAT_CONTAINERS.get((get_origin(hint), len(parts)))
    if kind is not None and parts[-1] in SCALAR_TYPES and parts[:-1] in ([], [str]):
        return FlatContainerConverter(kind, ScalarConverter(parts[-1:]), exact)
    return exact


def unwrap_hint(hint: Any) -> Any:
    """Without what says nothing of the value: Annotated, Final, Required ..."""
    while True:
        origin = get_origin(hint)
        if origin is typing.Annotated or origin in _QUALIFIERS or getattr(origin, "__name__", "") == "ReadOnly":
            hint = get_args(hint)[0]
        elif isinstance(hint, typing.NewType):
            hint = hint.__supertype__
        elif _is_alias(hint):
            hint = substitute_variables(
                hint.__value__, dict(zip(_alias_parameters(hint), get_args(hint), strict=False))
            )
        elif hint in (typing.NoReturn, typing.Never, None):
            return NONE
        elif hint is typing.LiteralString:
            return str
        else:
            return hint


def abstract_iterable_type(hint: Any) -> type | None:
    """What a value has to be of which no more is declared than that one can go through it: any class will do, a
    generator or a range too."""
    hint = unwrap_hint(hint)
    if is_union(hint):  # with None, which it may be, too
        parts = [part for part in union_members(hint) if part is not NONE]
        return abstract_iterable_type(parts[0]) if len(parts) == 1 else None
    kind = get_origin(hint) or hint
    return kind if kind in (abc.Iterable, abc.Collection, abc.Sequence) else None


def materialize(value: Any, promise: Any) -> Any:
    """As the list that is carried. Texts, maps and sets are no lists, though one can go through them."""
    if (
        promise is None
        or value.__class__ is list
        or isinstance(value, _NOT_MATERIALIZED)
        or not isinstance(value, promise)
    ):
        return value
    return list(value)


_NOT_MATERIALIZED: Final = (tuple, str, bytes, bytearray, memoryview, set, frozenset, abc.Mapping)


def _is_alias(hint: Any) -> bool:
    """``type X = ...``, since Python 3.12; also with its parameters."""
    return type(get_origin(hint) or hint).__name__ == "TypeAliasType"


def _alias_parameters(alias: Any) -> tuple[Any, ...]:
    parameters: tuple[Any, ...] = getattr(get_origin(alias) or alias, "__type_params__", ())
    return parameters


class _ConverterBuilder:
    """Makes the carriers of one hint and all that it holds. found_circle: it holds itself."""

    def __init__(self) -> None:
        self.is_recursive = False
        self._self_type: Any = None  # what ``Self`` is here
        self._namespace: dict[str, Any] = {}
        self._built: dict[tuple[int, str], Converter] = {}  # what may hold itself: by its class, or alias

    def build(self, hint: Any) -> Converter:
        """Raises Unfit."""
        if _is_alias(hint):
            self._add_namespace(Namespace(vars(sys.modules.get(hint.__module__, typing))))
            return self._build_once(hint, lambda: self._build_unwrapped(unwrap_hint(hint)))
        if get_origin(hint) is typing.Annotated:
            for extra in hint.__metadata__:
                self._add_namespace(extra)
        return self._build_unwrapped(unwrap_hint(hint))

    def _add_namespace(self, names: Any) -> None:
        if isinstance(names, Namespace):
            self._namespace.update(names.names)

    def _build_forward_ref(self, text: str) -> Converter:
        try:
            hint = evaluate_annotation(text, self._namespace)
        except NameError as error:
            raise UnresolvedTypeError(f"the type {text} cannot be found ({error})") from error
        return self.build(hint)

    def _build_unwrapped(self, hint: Any) -> Converter:
        if isinstance(hint, UnresolvedHint):
            why = f"the type {hint.text} cannot be found ({hint.reason}). Define it at the top level of a module, and import it at run time, not only under `TYPE_CHECKING`"
            raise (UnresolvedTypeError if hint.may_resolve_later else ConversionError)(why)
        if isinstance(hint, (str, typing.ForwardRef)):
            text = hint if isinstance(hint, str) else hint.__forward_arg__
            return self._build_once(text, lambda: self._build_forward_ref(text))
        if hint is Any or hint is object or isinstance(hint, typing.TypeVar):
            return UntypedConverter()
        if hint is typing.Self and self._self_type is not None:
            return self.build(self._self_type)
        if is_union(hint):
            return self._build_union(hint)
        if get_origin(hint) is typing.Literal:
            values = get_args(hint)
            return LiteralConverter(values, [self._build_unwrapped(type(value)).to_json(value) for value in values])
        kind = get_origin(hint) or hint
        if isinstance(kind, type):
            if kind in SCALAR_TYPES:
                return ScalarConverter({kind})
            if kind in LEAF_CONVERTERS:
                return LEAF_CONVERTERS[kind]
            make = next((make for is_of, make in _BUILDERS if is_of(kind)), None)
            if make is not None:
                return self._build_once(hint, partial(make, self, hint, kind))
        raise ConversionError(f"the type {type_name(hint)} cannot be serialized as JSON. {_advice_for_type(kind)}")

    def _build_once(self, hint: Any, make: abc.Callable[[], Converter]) -> Converter:
        key = 0 if isinstance(hint, str) else id(get_origin(hint) or hint), repr(hint)
        known = self._built.get(key)
        if known is not None:
            self.is_recursive |= isinstance(known, ForwardConverter)
            return known
        later = self._built[key] = ForwardConverter()
        later.target = self._built[key] = make()
        return later.target

    def _build_union(self, hint: Any) -> Converter:
        parts = union_members(hint)
        bares = {unwrap_hint(part) for part in parts}
        if bares <= _SCALARS_SET:
            return ScalarConverter(bares)
        if len(parts) == 2 and NONE in bares and not any(map(_has_null_member, bares)):
            return OptionalConverter(self.build(next(part for part in parts if unwrap_hint(part) is not NONE)))
        return UnionConverter(hint, [self.build(part) for part in parts])

    # ---- by kind of class ----------------------------------------------------------------------------

    def build_sequence(self, hint: Any, kind: type) -> Converter:
        made = CONCRETE_TYPES.get(kind, kind)
        taken = (list, tuple) if made is list else (abc.Set,) if issubclass(made, abc.Set) else (kind,)
        item = self.build(*(get_args(hint) or [Any]))
        return (SetConverter if issubclass(made, abc.Set) else SequenceConverter)(type_name(hint), taken, made, item)

    def build_tuple(self, hint: Any, kind: type) -> Converter:
        parts = get_args(hint)
        if hint is tuple or parts[-1:] == (Ellipsis,):
            return SequenceConverter(type_name(hint), (list, tuple), tuple, self.build(parts[0] if parts else Any))
        return TupleConverter(type_name(hint), (list, tuple), tuple, [self.build(part) for part in parts])

    def build_mapping(self, hint: Any, kind: type) -> Converter:
        parts = get_args(hint)
        if issubclass(kind, collections.Counter):
            parts = (parts[0] if parts else Any, Any)
        made = kind if issubclass(kind, dict) and kind is not dict else None
        key, item = parts or (Any, Any)
        return MappingConverter(type_name(hint), made, self.build(key), self.build(item))

    def _build_fields(self, hint: Any, names: abc.Collection[str]) -> dict[str, Converter]:
        """Of these, if their types are declared."""
        found = {}
        outer, self._self_type = self._self_type, hint
        for name, type_ in field_types(hint).items():
            if name in names:
                try:
                    found[name] = self.build(type_)
                except ConversionError as error:
                    raise error.prepend_location(f".{name}") from error.__cause__
        self._self_type = outer
        return found

    def build_named_tuple(self, hint: Any, kind: type) -> Converter:
        names: tuple[str, ...] = kind._fields  # type: ignore[attr-defined]
        carriers = self._build_fields(hint, names)
        parts = [carriers.get(name) or UntypedConverter() for name in names]
        return TupleConverter(kind.__name__, (kind,), lambda items: kind(*items), parts)

    def build_typed_dict(self, hint: Any, kind: type) -> Converter:
        required = set(kind.__required_keys__)  # type: ignore[attr-defined]
        for name, type_ in field_types(hint).items():  # Python does not see what stands in quoted annotations
            if get_origin(type_) in (typing.Required, typing.NotRequired):
                (required.add if get_origin(type_) is typing.Required else required.discard)(name)
        return TypedDictConverter(kind, self._build_fields(hint, kind.__annotations__), required)

    def build_record(self, hint: Any, kind: type) -> Converter:
        if not attrs.has(kind):
            _check_init_vars(kind)
        rows = record_fields(kind)
        carriers = self._build_fields(hint, [name for name, _, _ in rows])
        return RecordConverter(kind, [RecordField(*row, carriers.get(row[0]) or UntypedConverter()) for row in rows])


def is_record(kind: Any) -> bool:
    """A dataclass or an attrs class."""
    return isinstance(kind, type) and (attrs.has(kind) or dataclasses.is_dataclass(kind))


def record_fields(kind: Any) -> list[tuple[str, str | None, bool]]:
    """Of a record: the name of each field, of the argument that makes it, if there is one, and whether it must be
    given."""
    if attrs.has(kind):
        return [(one.name, one.alias if one.init else None, one.default is attrs.NOTHING) for one in attrs.fields(kind)]
    return [(one.name, one.name if one.init else None, _is_required(one)) for one in dataclasses.fields(kind)]


def _has_null_member(kind: Any) -> bool:
    """It is an enumeration with a member that is carried as null."""
    return isinstance(kind, type) and issubclass(kind, enum.Enum) and None in [member.value for member in kind]


def _is_required(field: dataclasses.Field[Any]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING


def _check_init_vars(kind: Any) -> None:
    """What is given to the making and not kept."""
    kept = {field.name for field in dataclasses.fields(kind)}
    for name, field in kind.__dataclass_fields__.items():
        if name not in kept and isinstance(field.type, dataclasses.InitVar) and _is_required(field):
            raise ConversionError(
                f"{kind.__name__} does not store its InitVar {name!r}, so it cannot be deserialized. Give the InitVar "
                "a default"
            )


CONCRETE_TYPES: Final[dict[Any, type]] = {
    list: list, abc.MutableSequence: list, abc.Sequence: list, abc.Collection: list, abc.Iterable: list,
    abc.MutableSet: set, abc.Set: frozenset,
}  # fmt: skip
"""What a value is made of that is declared as this."""
_BUILDERS: Final[tuple[tuple[abc.Callable[[Any], bool], abc.Callable[[Any, Any, Any], Converter]], ...]] = (
    (is_model, lambda _maker, _hint, kind: PydanticConverter(kind)),
    (lambda kind: issubclass(kind, enum.Enum) and len(kind) > 0, lambda _maker, _hint, kind: EnumConverter(kind)),
    (typing.is_typeddict, _ConverterBuilder.build_typed_dict),
    (lambda kind: issubclass(kind, tuple) and hasattr(kind, "_fields"), _ConverterBuilder.build_named_tuple),
    (lambda kind: is_record(kind) and not inspect.isabstract(kind), _ConverterBuilder.build_record),
    (lambda kind: kind is tuple, _ConverterBuilder.build_tuple),
    (lambda kind: kind in CONCRETE_TYPES or issubclass(kind, (collections.deque, set, frozenset)), _ConverterBuilder.build_sequence),
    (lambda kind: issubclass(kind, abc.Mapping) and not issubclass(kind, collections.defaultdict), _ConverterBuilder.build_mapping),
    (lambda kind: issubclass(kind, (str, int, float)) and not issubclass(kind, enum.Enum), lambda _maker, _hint, kind: ScalarSubclassConverter(kind)),
)  # fmt: skip
"""(which classes, what makes their carrier), the first that fits."""

_QUALIFIERS: Final = (typing.Final, typing.Required, typing.NotRequired, typing.ClassVar)
_SCALARS_SET: Final = frozenset(SCALAR_TYPES)
_ONLY_STR: Final = frozenset({str})
_FLAT_CONTAINERS: Final[dict[tuple[Any, int], type]] = {
    (list, 1): list, (abc.Sequence, 1): list, (abc.Iterable, 1): list, (abc.Collection, 1): list,
    (dict, 2): dict, (abc.Mapping, 2): dict,
}  # fmt: skip
"""(what is declared, number of its arguments) -> what is carried as it is."""


def _advice_for_type(kind: Any) -> str:
    if isinstance(kind, type):
        for known, instead in _ADVICE_BY_CLASS:
            if issubclass(kind, known):
                return instead
        if issubclass(kind, enum.Enum) or inspect.isabstract(kind) or hasattr(kind, "model_dump"):
            return "It is a base class. Declare the possible concrete classes instead, as in `A | B`"
    return _DEFAULT_ADVICE


_DEFAULT_ADVICE: Final = "Use a dataclass or a built-in type, or send an ID and load the object inside the task"
_ADVICE_BY_CLASS: Final[tuple[tuple[Any, str], ...]] = (
    (datetime.tzinfo, "Send the time zone's name as a `str` instead"),
    (collections.defaultdict, "Declare it as `dict` instead"),
    (abc.Iterator, "Declare it as `list` instead"),
    (abc.Callable, "Send the function's name instead"),
)
"""(class, what to write)"""
