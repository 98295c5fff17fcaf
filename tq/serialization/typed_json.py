"""Builds the converter that translates values to and from JSON according to a type hint.

Each hint becomes a tree of converters (see ``converters``), once per task. Scalars such as ``str`` and ``int | None``
pass through after a check of their class. So do lists and dicts of them, and the fields of dataclasses that only store
them (see ``passive_classes``). Untyped values must be plain JSON (see ``json_values``).

Every other value is deserialized immediately after it is serialized, exactly as the receiver would do it, and compared
with the original. This is necessary because the constructors of user classes can do anything. A value that would change
is rejected at submission, with its location, even in cases that no converter anticipates. Deserialization does not
coerce either: each value must have the right JSON type, and a class must not receive unknown fields.

Rejected alternatives:

- Converting values by their class alone would require class names in the serialized data.
- cattrs caches hooks by types that it considers equal (``A | B`` and ``B | A``),
  loses the annotations of recursive types, and does not resolve quoted names.
"""

import collections
import collections.abc as abc
import dataclasses
import datetime
import enum
import inspect
import sys
import typing
from decimal import Decimal
from functools import partial
from typing import (
    Any,
    Final,
    TypeVar,  # noqa: TID251 - Users' annotations contain them.
    get_args,
    get_origin,
)

import attrs

from tq.serialization.converters import (
    NONE,
    SCALAR_TYPES,
    Converter,
    EnumConverter,
    ForwardConverter,
    LiteralConverter,
    MappingConverter,
    RecordConverter,
    RecordField,
    ScalarConverter,
    ScalarSubclassConverter,
    SentinelConverter,
    SequenceConverter,
    SetConverter,
    TupleConverter,
    TypedDictConverter,
    TypeVariableConverter,
    UntypedConverter,
)
from tq.serialization.enum_names import model_has_enum
from tq.serialization.error_text import class_name, type_name
from tq.serialization.json_options import FORCED_OPTIONS, KEY_FORM, JsonOptions
from tq.serialization.json_values import DEPTH_MAX, ConversionError, call_converter, find_problem
from tq.serialization.library_advice import library_advice
from tq.serialization.pydantic_models import is_model
from tq.serialization.resolve_field_types import (
    Namespace,
    UnresolvedTypeError,
    evaluate_annotation,
    extra_items_type,
    field_types,
    may_be_defined_later,
    substitute_variables,
)
from tq.serialization.scalars import LEAF_CONVERTERS
from tq.serialization.tags import DEFAULT_TAG
from tq.serialization.unchanged import find_change
from tq.serialization.union_tags import TaggingUnionConverter
from tq.serialization.unions import (
    OptionalConverter,
    UnionConverter,
    is_union,
    memoize_conversions,
    name_members,
    union_members,
)
from tq.util.lazy_attrs import lazy_frozen
lazy from tq.serialization.model_converter import PydanticConverter

WRAPPERS_MAX: Final = 100


@lazy_frozen
class UnresolvedHint:
    """A placeholder for a type hint that refers to an undefined name."""

    text: str
    reason: str
    may_resolve_later: bool = True


class RoundTripConverter(Converter):
    """A wrapper that rejects any value that would not deserialize to an equal value."""

    def __init__(self, converter: Converter, hint: Any, options: JsonOptions, *, is_recursive: bool) -> None:
        """``is_recursive`` means that the type contains itself, so values can nest deeply."""
        self._inner = converter
        self._hint = hint
        self._options = options
        self._is_recursive = is_recursive
        self._forced: dict[JsonOptions, Converter] = {}
        self.has_user_class = converter.has_user_class

    def to_json(self, value: Any) -> Any:
        """Convert a value to JSON. Raises ``ConversionError`` unless the result would read back unchanged."""
        forced = FORCED_OPTIONS.get()
        if forced is None or forced == self._options:
            return self._convert(self._to_verified_json, value)
        if forced not in self._forced:
            self._forced[forced] = build_converter(self._hint, forced)
        return self._forced[forced].to_json(value)

    def from_json(self, data: Any) -> Any:
        """Convert JSON to the declared type. Raises ``ConversionError`` if the data does not match that type."""
        return self._convert(self._inner.from_json, data)

    def coerce(self, value: Any) -> Any:
        return self._convert(self._inner.coerce, value)

    def _convert(self, convert: abc.Callable[[Any], Any], value: Any) -> Any:
        """Return ``convert(value)``, and turn any error into a ``ConversionError``.

        A union tries its member types in turn. In a recursive type, that would convert the same nested values again and
        again, so the results are cached during the call.
        """
        try:
            if not self._is_recursive:
                return call_converter(convert, value)
            with memoize_conversions():
                return call_converter(convert, value)
        except RecursionError as error:
            raise ConversionError(f"the value is nested deeper than {DEPTH_MAX} levels, or contains itself") from error

    def _to_verified_json(self, value: Any) -> Any:
        data = self._inner.to_json(value)
        problem = None if self._inner.verifies_round_trip else find_change(value, self._inner.from_json(data))
        # Only a recursive type can nest without limit, so check that its JSON form stays within the maximum depth.
        if problem is None and self._is_recursive:
            problem = find_problem(data)
        if problem is not None:
            raise ConversionError(problem.reason, problem.location)
        return data


class PlainFirstConverter(Converter):
    """A fast path for plain JSON of the declared type, and dataclasses of it. Other values go to ``verified``."""

    def __init__(self, converter: Converter, verified: Converter) -> None:
        self._converter = converter
        self._verified = verified
        self.has_user_class = converter.has_user_class

    def to_json(self, value: Any) -> Any:
        exact = self._converter.to_exact_json([value])
        return self._verified.to_json(value) if exact is None else exact[0]

    def from_json(self, data: Any) -> Any:
        return data if self._converter.are_plain((data,), is_parsed=True) else self._verified.from_json(data)

    def coerce(self, value: Any) -> Any:
        return self._verified.coerce(value)


def build_converter(hint: Any, options: JsonOptions = KEY_FORM) -> Converter:
    """Return the converter that translates values of a type hint to and from JSON.

    Except for scalars and untyped values, the converter verifies that each value reads back unchanged. Lists, dicts
    and passive dataclasses that contain only plain JSON skip that check.

    Raises ``ConversionError`` if the type cannot be serialized, or ``UnresolvedTypeError`` for an undefined name.
    """
    builder = _ConverterBuilder(options)
    converter = builder.build(hint)
    if isinstance(converter, (UntypedConverter, ScalarConverter)):
        return converter
    verified = RoundTripConverter(converter, hint, options, is_recursive=builder.is_recursive)
    may_be_plain = isinstance(converter, (SequenceConverter, MappingConverter, OptionalConverter, RecordConverter))
    outermost = PlainFirstConverter(converter, verified) if may_be_plain else verified
    outermost.has_model, outermost.has_decimal = builder.has_model, builder.has_decimal
    outermost.has_enum = builder.has_enum
    return outermost


def unwrap_hint(hint: Any) -> Any:
    """Strip the wrappers that do not affect values, such as ``Annotated``, ``Final``, ``NewType`` and type aliases."""
    original = hint
    for _ in range(WRAPPERS_MAX):
        origin = get_origin(hint)
        if origin is typing.Annotated or origin in _QUALIFIERS or getattr(origin, "__name__", "") == "ReadOnly":
            hint = get_args(hint)[0]
        elif isinstance(hint, typing.NewType):
            hint = hint.__supertype__
        elif _is_alias(hint):
            try:
                value = hint.__value__
            except NameError as error:  # Python evaluates an alias on its first use.
                return UnresolvedHint(type_name(hint), str(error), may_be_defined_later(hint.__module__, error))
            hint = substitute_variables(value, dict(zip(_alias_parameters(hint), get_args(hint), strict=False)))
        elif hint in (typing.NoReturn, typing.Never, None):
            return NONE
        elif hint is typing.LiteralString:
            return str
        else:
            return hint
    raise ConversionError(f"the type alias {original} refers only to itself. Define it with another type")


def abstract_iterable_type(hint: Any) -> type | None:
    """Return ``Iterable``, ``Collection`` or ``Sequence`` if the hint declares one of them, otherwise None.

    Such a hint accepts values of many classes, such as generators and ranges, which ``materialize`` turns into lists.
    """
    hint = unwrap_hint(hint)
    if is_union(hint):  # The type may be optional.
        args = [arg for arg in union_members(hint) if arg is not NONE]
        return abstract_iterable_type(args[0]) if len(args) == 1 else None
    cls = get_origin(hint) or hint
    return cls if cls in (abc.Iterable, abc.Collection, abc.Sequence) else None


def materialize(value: Any, iterable_type: Any) -> Any:
    """Convert an instance of ``iterable_type``, such as a generator or a range, to a list that can be serialized.

    Tuples, strings, bytes, sets and mappings are left unchanged. So is every value if ``iterable_type`` is None.
    """
    if (
        iterable_type is None
        or value.__class__ is list
        or isinstance(value, _NOT_MATERIALIZED)
        or not isinstance(value, iterable_type)
    ):
        return value
    return list(value)


_NOT_MATERIALIZED: Final = (tuple, str, bytes, bytearray, memoryview, set, frozenset, abc.Mapping)


def _is_alias(hint: Any) -> bool:
    """Return whether the hint is a ``type X = ...`` alias, with or without arguments."""
    return type(get_origin(hint) or hint).__name__ == "TypeAliasType"


def _alias_parameters(alias: Any) -> tuple[Any, ...]:
    """Return the type variables of a ``type`` alias, such as ``(T,)`` for ``type Pair[T] = tuple[T, T]``."""
    parameters: tuple[Any, ...] = getattr(get_origin(alias) or alias, "__type_params__", ())
    return parameters


class _ConverterBuilder:
    """Builds the converters for one type hint and all types nested in it.

    Attributes:
        is_recursive: Whether the hint turned out to contain itself.
        has_model: Whether it contains a Pydantic model.
        has_decimal: Whether it contains ``Decimal``.
        has_enum: Whether it contains an enum, even inside a model.
    """

    def __init__(self, options: JsonOptions) -> None:
        self.options = options
        self.is_recursive = self.has_model = self.has_decimal = self.has_enum = False
        self._self_type: Any = None  # The class that `Self` refers to.
        # The names with which quoted types are resolved.
        self._namespace: dict[str, Any] = {}
        self._built: dict[tuple[int, str], Converter] = {}  # By class or alias, for types that may be recursive.

    def build(self, hint: Any) -> Converter:
        """Return the converter for a hint. Raises ``ConversionError`` if the type cannot be serialized.

        A recursive type refers to itself by a quoted name. The names that are needed to resolve it are collected first.
        They come from the module of a type alias, or from a ``Namespace`` in the hint's ``Annotated`` metadata.
        """
        if _is_alias(hint):
            self._add_namespace(Namespace(vars(sys.modules.get(hint.__module__, typing))))
            return self._build_once(hint, lambda: self._build_unwrapped(unwrap_hint(hint)))
        if get_origin(hint) is typing.Annotated:
            for extra in hint.__metadata__:
                self._add_namespace(extra)
        return self._build_unwrapped(unwrap_hint(hint))

    def _add_namespace(self, metadata: Any) -> None:
        """Remember the names in ``Annotated`` metadata that is a ``Namespace``, for resolving quoted types later."""
        if isinstance(metadata, Namespace):
            self._namespace.update(metadata.names)

    def _build_forward_ref(self, text: str) -> Converter:
        try:
            hint = evaluate_annotation(text, self._namespace)
        except NameError as error:
            raise UnresolvedTypeError(f"the type {text} cannot be found ({error})") from error
        return self.build(hint)

    def _build_unwrapped(self, hint: Any) -> Converter:
        """Choose and build the converter for a hint that ``unwrap_hint`` has already stripped."""
        if isinstance(hint, UnresolvedHint):
            reason = (
                f"the type {hint.text} cannot be found ({hint.reason}). Define it at the top level of a module, "
                "and import it at run time, not only under `TYPE_CHECKING`"
            )
            raise (UnresolvedTypeError if hint.may_resolve_later else ConversionError)(reason)
        if isinstance(hint, (str, typing.ForwardRef)):
            text = hint if isinstance(hint, str) else hint.__forward_arg__
            return self._build_once(text, lambda: self._build_forward_ref(text))
        if hint is Any or hint is object:
            return UntypedConverter()
        if isinstance(hint, TypeVar):
            return self._build_once(hint, partial(self._build_type_variable, hint))
        if isinstance(hint, sentinel):
            return SentinelConverter(hint)
        if hint is typing.Self and self._self_type is not None:
            return self.build(self._self_type)
        if is_union(hint):
            return self._build_union(hint)
        if get_origin(hint) is typing.Literal:
            values = get_args(hint)
            return LiteralConverter(values, [self._build_unwrapped(type(value)).to_json(value) for value in values])
        cls = get_origin(hint) or hint
        if isinstance(cls, type):
            if cls in SCALAR_TYPES:
                return ScalarConverter({cls})
            if cls in LEAF_CONVERTERS:
                self.has_decimal |= cls is Decimal
                return LEAF_CONVERTERS[cls]
            self.has_enum |= issubclass(cls, enum.Enum)
            build = next((build for matches, build in _BUILDERS if matches(cls)), None)
            if build is not None:
                return self._build_once(hint, partial(build, self, hint, cls))
        name = class_name(hint) if isinstance(hint, type) else type_name(hint)
        raise ConversionError(f"the type {name} cannot be serialized as JSON. {_advice_for_type(cls)}")

    def _build_type_variable(self, variable: Any) -> Converter:
        """Use the variable's default, bound or constraints. It is untyped if that type cannot be serialized."""
        built, has_default = self._built.copy(), variable.has_default()
        try:
            declared = variable.__default__ if has_default else variable.__bound__
            if declared is None and variable.__constraints__:
                declared = typing.Union[variable.__constraints__]  # noqa: UP007 - a tuple of members
            if declared is None:
                return UntypedConverter()
            converter = self.build(evaluate_annotation(declared, vars(sys.modules.get(variable.__module__, typing))))
        except NameError, ConversionError:
            self._built = built  # The failed build has left placeholders without a target.
            return UntypedConverter()
        # Outside a class, a key keeps the form that a step's argument has without a type hint.
        tag = DEFAULT_TAG if has_default and (self.options.tag_unions or self._self_type is not None) else None
        return TypeVariableConverter(converter, is_strict=converter.has_user_class and not has_default, tag=tag)

    def _build_once(self, hint: Any, build: abc.Callable[[], Converter]) -> Converter:
        """Build a hint's converter on first use, and return the cached one afterwards.

        A type that contains itself gets a placeholder while it is being built, which ends the recursion.
        """
        # Different classes can have the same `repr`, so the key includes the class's identity. A quoted name has none.
        class_id = 0 if isinstance(hint, str) else id(get_origin(hint) or hint)
        key = class_id, repr(hint)
        cached = self._built.get(key)
        if cached is not None:
            self.is_recursive |= isinstance(cached, ForwardConverter)
            return cached
        placeholder = self._built[key] = ForwardConverter(has_user_class=is_record(get_origin(hint) or hint))
        converter = build()  # If the type contains itself, the nested call receives the placeholder.
        placeholder.target = converter
        self._built[key] = converter
        return converter

    def _build_union(self, hint: Any) -> Converter:
        """Return the converter for a union type.

        An optional enum needs ``UnionConverter`` if one of its members has the value None, because JSON null could then
        mean either that member or None.
        """
        members = union_members(hint)
        unwrapped = {unwrap_hint(member) for member in members}
        if unwrapped <= _SCALARS_SET:
            return ScalarConverter(unwrapped)
        if len(members) == 2 and NONE in unwrapped and not any(map(_has_null_member, unwrapped)):
            return OptionalConverter(self.build(next(member for member in members if unwrap_hint(member) is not NONE)))
        converters = self._build_members(members)
        if not self.options.tag_unions:
            return UnionConverter(hint, converters)
        flat = _flatten_union(members)
        if flat == members or len(set(map(type_name, flat))) < len(flat):  # Namesakes must keep their numbers.
            return TaggingUnionConverter(hint, converters, {})
        return TaggingUnionConverter(hint, self._build_members(flat), converters)

    def _build_members(self, members: tuple[Any, ...]) -> dict[str, Converter]:
        return {name: self.build(member) for name, member in name_members(members).items()}

    # ---- Builders for each kind of class -------------------------------------------------------------

    def build_model(self, _hint: Any, cls: type) -> Converter:
        self.has_model = True
        self.has_enum |= model_has_enum(cls)
        return PydanticConverter(cls, self.options)

    def build_sequence(self, hint: Any, cls: type) -> Converter:
        """Return the converter for a list, set, deque or abstract collection whose items all have one type.

        ``factory`` is the class that is built when reading, and ``accepted`` lists the classes that may be written.
        """
        factory = CONCRETE_TYPES.get(cls, cls)
        accepted = (list, tuple) if factory is list else (abc.Set,) if issubclass(factory, abc.Set) else (cls,)
        item = self.build(*(get_args(hint) or [Any]))
        return (SetConverter if issubclass(factory, abc.Set) else SequenceConverter)(
            type_name(hint), accepted, factory, item
        )

    def build_tuple(self, hint: Any, cls: type) -> Converter:
        """Return the converter for a tuple of any length (``tuple[T, ...]``), or for one with a type per position."""
        args = get_args(hint)
        if hint is tuple or args[-1:] == (Ellipsis,):
            return SequenceConverter(type_name(hint), (list, tuple), tuple, self.build(args[0] if args else Any))
        return TupleConverter(type_name(hint), (list, tuple), tuple, [self.build(arg) for arg in args])

    def build_mapping(self, hint: Any, cls: type) -> Converter:
        """Return the converter for a mapping. A ``dict`` or ``frozendict`` keeps its class, and others become dicts.

        A ``Counter`` declares only its key type, so its values are untyped.
        """
        args = get_args(hint)
        if issubclass(cls, collections.Counter):
            args = (args[0] if args else Any, Any)
        factory = cls if issubclass(cls, (dict, frozendict)) and cls is not dict else None
        key, item = args or (Any, Any)
        return MappingConverter(type_name(hint), factory, self.build(key), self.build(item))

    def _build_fields(self, hint: Any, names: abc.Collection[str]) -> dict[str, Converter]:
        """Return a converter for each of the named fields that has a type hint."""
        converters = {}
        # Within these fields, ``typing.Self`` means this class. The enclosing class is restored afterwards.
        outer_self_type, self._self_type = self._self_type, hint
        for name, type_ in field_types(hint).items():
            if name in names:
                try:
                    converters[name] = self.build(type_)
                except ConversionError as error:
                    raise error.prepend_location(f".{name}") from error.__cause__
        self._self_type = outer_self_type
        return converters

    def build_named_tuple(self, hint: Any, cls: type) -> Converter:
        """Return the converter for a named tuple, which is stored as an array. Untyped fields must be plain JSON."""
        names: tuple[str, ...] = cls._fields  # type: ignore[attr-defined]
        converters = self._build_fields(hint, names)
        args = [converters.get(name) or UntypedConverter() for name in names]
        return TupleConverter(cls.__name__, (cls,), lambda items: cls(*items), args)

    def build_typed_dict(self, hint: Any, cls: type) -> Converter:
        required = set(cls.__required_keys__)  # type: ignore[attr-defined]
        # `__required_keys__` ignores markers inside quoted annotations.
        for name, type_ in field_types(hint).items():
            if get_origin(type_) in (typing.Required, typing.NotRequired):
                (required.add if get_origin(type_) is typing.Required else required.discard)(name)
        extra = None if (extra_type := extra_items_type(hint)) is None else self.build(extra_type)
        return TypedDictConverter(cls, self._build_fields(hint, cls.__annotations__), required, extra)

    def build_record(self, hint: Any, cls: type) -> Converter:
        """Return the converter for a dataclass or attrs class. Fields without a type hint must be plain JSON."""
        if not attrs.has(cls):
            _check_init_vars(cls)
        rows = record_fields(cls)
        converters = self._build_fields(hint, [name for name, _, _ in rows])
        fields = [RecordField(*row, converters.get(row[0]) or UntypedConverter()) for row in rows]
        return RecordConverter(cls, type_name(hint), fields, tag_unions=self.options.tag_unions)


def is_record(cls: Any) -> bool:
    """Return whether ``cls`` is a dataclass or an attrs class."""
    return isinstance(cls, type) and (attrs.has(cls) or dataclasses.is_dataclass(cls))


def record_fields(cls: Any) -> list[tuple[str, str | None, bool]]:
    """Return ``(name, constructor argument or None, is required)`` for each field of a dataclass or attrs class."""
    if attrs.has(cls):
        return [
            (field.name, field.alias if field.init else None, field.default is attrs.NOTHING)
            for field in attrs.fields(cls)
        ]
    return [(field.name, field.name if field.init else None, _is_required(field)) for field in dataclasses.fields(cls)]


def _flatten_union(members: tuple[Any, ...]) -> tuple[Any, ...]:
    """Replace each member that is itself a union, because of ``Annotated`` or an alias, with its own members."""
    flat: list[Any] = []
    for member in members:
        inner = unwrap_hint(member)
        flat += _flatten_union(union_members(inner)) if is_union(inner) else [member]
    return tuple(flat)


def _has_null_member(cls: Any) -> bool:
    """Return whether ``cls`` is an enum with a member that is serialized as null."""
    return isinstance(cls, type) and issubclass(cls, enum.Enum) and None in [member.value for member in cls]


def _is_required(field: dataclasses.Field[Any]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING


def _check_init_vars(cls: Any) -> None:
    """Raise ``ConversionError`` if a dataclass requires an ``InitVar``, which it does not store."""
    stored_names = {field.name for field in dataclasses.fields(cls)}
    for name, field in cls.__dataclass_fields__.items():
        if name not in stored_names and isinstance(field.type, dataclasses.InitVar) and _is_required(field):
            raise ConversionError(
                f"{cls.__name__} does not store its InitVar {name!r}, so it cannot be deserialized. Give the InitVar "
                "a default"
            )


CONCRETE_TYPES: Final[dict[Any, type]] = {
    list: list,
    abc.MutableSequence: list,
    abc.Sequence: list,
    abc.Collection: list,
    abc.Iterable: list,
    abc.MutableSet: set,
    abc.Set: frozenset,
}
"""The class that is built for each abstract collection type."""
_BUILDERS: Final[tuple[tuple[abc.Callable[[Any], bool], abc.Callable[[Any, Any, Any], Converter]], ...]] = (
    (is_model, _ConverterBuilder.build_model),
    (lambda cls: issubclass(cls, enum.Enum) and len(cls) > 0, lambda _maker, _hint, cls: EnumConverter(cls)),
    (typing.is_typeddict, _ConverterBuilder.build_typed_dict),
    (lambda cls: issubclass(cls, tuple) and hasattr(cls, "_fields"), _ConverterBuilder.build_named_tuple),
    (lambda cls: is_record(cls) and not inspect.isabstract(cls), _ConverterBuilder.build_record),
    (lambda cls: cls is tuple, _ConverterBuilder.build_tuple),
    (
        lambda cls: cls in CONCRETE_TYPES or issubclass(cls, (collections.deque, set, frozenset)),
        _ConverterBuilder.build_sequence,
    ),
    (
        lambda cls: issubclass(cls, abc.Mapping) and not issubclass(cls, collections.defaultdict),
        _ConverterBuilder.build_mapping,
    ),
    (
        lambda cls: issubclass(cls, (str, int, float)) and not issubclass(cls, enum.Enum),
        lambda _maker, _hint, cls: ScalarSubclassConverter(cls),
    ),
)
"""Pairs of a class predicate and a converter builder. The first matching pair applies."""

_QUALIFIERS: Final = (typing.Final, typing.Required, typing.NotRequired, typing.ClassVar)
_SCALARS_SET: Final = frozenset(SCALAR_TYPES)


def _advice_for_type(cls: Any) -> str:
    if isinstance(cls, type):
        if advice := library_advice(cls):
            return advice
        if standard := next((base for base in cls.__mro__ if base in LEAF_CONVERTERS), None):
            return f"Declare it as `{standard.__name__}`"
        for base, advice in _ADVICE_BY_CLASS:
            if issubclass(cls, base):
                return advice
        if hasattr(cls, "keys"):  # A database row.
            return "Convert it with `dict()`, and declare a dict"
        # ``model_dump`` identifies Pydantic's ``BaseModel``. Concrete enums and models are supported, and never get
        # here.
        if issubclass(cls, enum.Enum) or inspect.isabstract(cls) or hasattr(cls, "model_dump"):
            return "It is a base class. Declare the possible concrete classes instead, as in `A | B`"
    return _DEFAULT_ADVICE


_DEFAULT_ADVICE: Final = (
    "Use a dataclass or a built-in type, send an ID and load the object inside the task, or use a custom codec"
)
_ADVICE_BY_CLASS: Final[tuple[tuple[Any, str], ...]] = (
    (datetime.tzinfo, "Send the time zone's name as a `str` instead"),
    (collections.defaultdict, "Declare it as `dict` instead"),
    (abc.Iterator, "Declare it as `list` instead"),
    (abc.Callable, "Send the function's name instead"),
)
