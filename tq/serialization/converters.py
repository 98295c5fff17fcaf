"""Converters, each of which translates the values of one type to and from JSON values.

A converter checks the type of its input in both directions. The converters are exact for Python's built-in types. The
constructors of user classes can change values, which ``typed_json`` detects with a round trip. Coercion is a separate
step (see ``coercion``).
"""

import decimal
import enum
import fractions
import json
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain, islice, repeat
from operator import contains, itemgetter
from typing import Any, Final, NamedTuple

from tq.serialization.dropped_fields import UnknownFieldError
from tq.serialization.error_text import (
    JSON_TYPE_NAMES,
    describe_namesake,
    format_location,
    json_type_name,
    short_repr,
    with_article,
)
from tq.serialization.json_values import SCALARS, ConversionError, Problem, call_converter, find_problem
from tq.serialization.library_advice import MISSING_VALUE_ADVICE, library_advice
from tq.serialization.library_values import coerce_collection, coerce_dict, coerce_fields, to_standard
from tq.serialization.lossy_containers import find_loss
from tq.serialization.numpy_scalars import from_array, from_numpy
from tq.serialization.passive_classes import is_passive_dataclass
from tq.serialization.roundtrip import find_difference
from tq.serialization.tags import ENTRIES_TAG, SENTINEL_TAG, untag
from tq.serialization.unchanged import find_change, is_unchanged

NONE: Final = type(None)
SCALAR_TYPES: Final = (str, int, float, bool, NONE)
_ONLY_STR: Final = frozenset({str})
_ONLY_LIST: Final = frozenset({list})
_ONLY_TUPLE: Final = frozenset({tuple})
_ONLY_DICT: Final = frozenset({dict})


class Converter:
    """The base class of the converters for one type hint.

    Attributes:
        passthrough_types: Values of exactly these classes need no conversion in either direction.
        verifies_round_trip: Whether ``to_json`` already checks that the value deserializes unchanged.
        family: ``dict``, ``list`` or ``Enum``. Two members of a union can be confused if they have the same family.
        has_user_class: Whether a value can be or contain a dataclass, attrs class, model, named tuple or enum member.
        has_model: Whether a value can be or contain a Pydantic model. Only the outermost converter has this set.
        has_decimal: The same for a ``Decimal``.
        has_enum: The same for an enum member.
    """

    passthrough_types: frozenset[type] = frozenset()
    verifies_round_trip = False
    family: type | None = None
    has_user_class = False
    has_model = False
    has_decimal = False
    has_enum = False

    def to_json(self, value: Any) -> Any:
        """Return the JSON value that represents ``value``. Raises ``ConversionError``."""
        raise NotImplementedError

    def from_json(self, data: Any) -> Any:
        """Return the value that ``to_json`` converted to ``data``. Raises ``ConversionError``."""
        raise NotImplementedError

    def round_trip(self, value: Any) -> tuple[Any, Any, Problem | None]:
        """Return a value's JSON, the value that it reads back as, and the first difference between both values."""
        data = self.to_json(value)
        restored = self.from_json(data)
        return data, restored, find_change(value, restored)

    def can_read(self, data: Any) -> bool:
        """Return whether ``from_json`` accepts a JSON value."""
        try:
            call_converter(self.from_json, data)
        except ConversionError:
            return False
        return True

    def are_plain(self, values: Collection[Any], is_parsed: bool) -> bool:
        """Return whether all values are JSON of the declared type already, and need no conversion in either direction.

        Containers check the items of all their values together, so that the loops run in C. False is always safe.
        ``is_parsed`` means that the values come from the JSON parser, so their untyped parts need no check.
        """
        return self.passthrough_types.issuperset(map(type, values))

    def to_exact_json(self, values: list[Any]) -> list[Any] | None:
        """Convert values that certainly read back unchanged. Return None if they need ``to_json`` and a round trip."""
        return values if self.are_plain(values, is_parsed=False) else None

    def from_exact_json(self, data: list[Any]) -> list[Any] | None:
        """Read many JSON values together, if that is faster. Return None if each one needs ``from_json``."""
        return None

    def coerce(self, value: Any) -> Any:
        """Return a copy in which parts are converted to their declared types without loss, or else ``value`` itself."""
        return to_standard(value)


class UntypedConverter(Converter):
    """The converter for values without a type hint. It accepts only values that JSON represents exactly."""

    passthrough_types = SCALARS

    def to_json(self, value: Any) -> Any:
        problem = find_problem(value)
        if problem is not None:
            raise ConversionError(problem.reason, problem.location)
        return value

    def from_json(self, data: Any) -> Any:
        return data

    def are_plain(self, values: Collection[Any], is_parsed: bool) -> bool:
        if is_parsed or not (classes := set(map(type, values)) - SCALARS):
            return True
        if classes == {float}:
            return all(map(math.isfinite, filter(float.__instancecheck__, values)))
        return not any(map(find_problem, [value for value in values if value.__class__ not in SCALARS]))


class ScalarConverter(Converter):
    """The converter for ``str``, ``int``, ``float``, ``bool``, None, or a union of them.

    As in Python's typing rules, an ``int`` is accepted for ``float``, and a ``bool`` for ``int``. A NumPy scalar counts
    as the Python value that equals it.
    """

    def __init__(self, declared: Iterable[type]) -> None:
        types = set(declared)
        # The declared type, for error messages.
        self._name = " or ".join("None" if cls is NONE else cls.__name__ for cls in SCALAR_TYPES if cls in types)
        if float in types:
            types.add(int)
        if int in types:
            types.add(bool)
        self._accepted = tuple(types)
        self._types = frozenset(types)
        # These classes need no further check. A float does, because JSON cannot represent NaN or infinity.
        self.passthrough_types = frozenset(types - {float})

    def to_json(self, value: Any) -> Any:
        if isinstance(value, self._accepted):
            return to_builtin_scalar(value)
        if isinstance(builtin := from_numpy(value), self._accepted):
            return to_builtin_scalar(builtin)
        raise _wrong_class_error(value, self._name)

    def coerce(self, value: Any) -> Any:
        return to_builtin_scalar(value) if isinstance(value, enum.Enum) and isinstance(value, self._accepted) else value

    def from_json(self, data: Any) -> Any:
        if isinstance(data, self._accepted):
            return data
        raise ConversionError(f"must be {self._name}, not {json_type_name(data)} ({short_repr(data)})")

    def are_plain(self, values: Collection[Any], is_parsed: bool) -> bool:
        types = set(map(type, values))
        if not types <= self._types:
            return False
        if float not in types:
            return True
        return all(map(math.isfinite, values if len(types) == 1 else [v for v in values if v.__class__ is float]))


def to_builtin_scalar(value: Any) -> Any:
    """Convert an instance of a ``str``, ``int`` or ``float`` subclass to its base class. Rejects NaN and infinity."""
    if value.__class__ in SCALARS or (value.__class__ is float and math.isfinite(value)):
        return value
    # The base class's methods are called directly, because a subclass such as an enum may override them.
    if isinstance(value, float):
        if not math.isfinite(value):
            raise ConversionError(f"JSON cannot represent {float(value)!r}. {MISSING_VALUE_ADVICE}")
        return float.__float__(value)
    return str.__str__(value) if isinstance(value, str) else int.__int__(value)


class ScalarSubclassConverter(Converter):
    """The converter for a subclass of ``str``, ``int`` or ``float``. It also accepts values of the base class."""

    def __init__(self, cls: type) -> None:
        self._cls = cls
        self._scalar = ScalarConverter({_scalar_base(cls)})

    def to_json(self, value: Any) -> Any:
        return self._scalar.to_json(value)

    def from_json(self, data: Any) -> Any:
        return self._cls(self._scalar.from_json(data))


def _scalar_base(cls: type) -> type:
    """Return ``str``, ``int`` or ``float`` if ``cls`` inherits from it, otherwise ``NoneType``."""
    return next((base for base in (str, int, float) if issubclass(cls, base)), NONE)


class AtomConverter(Converter):
    """The base class of the converters for values that have no parts with converters of their own."""

    def to_exact_json(self, values: list[Any]) -> list[Any] | None:
        """Check the values themselves, so that the passive dataclasses that contain them need not be rebuilt."""
        try:
            exact: list[Any] | None = call_converter(self._convert_if_unchanged, values)
        except ConversionError:
            return None
        return exact

    def _convert_if_unchanged(self, values: list[Any]) -> list[Any] | None:
        data = list(map(self.to_json, values))
        return data if all(map(is_unchanged, values, map(self.from_json, data), strict=False)) else None


class LeafConverter(AtomConverter):
    """The converter for a type that a pair of functions writes as a string or number and reads back."""

    def __init__(self, cls: type, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> None:
        self._cls = cls
        self._write = write
        self._read = read

    def to_json(self, value: Any) -> Any:
        if value.__class__ is not self._cls:
            check_instance(value, self._cls, self._cls.__name__)
        return self._write(value)

    def coerce(self, value: Any) -> Any:
        standard = to_standard(value)
        if standard.__class__ is int and self._cls in (decimal.Decimal, fractions.Fraction):
            return self._cls(standard)
        return standard if isinstance(standard, self._cls) else value

    def from_json(self, data: Any) -> Any:
        try:
            return self._read(data)
        except (ValueError, ArithmeticError) as error:
            raise ConversionError(f"{short_repr(data)} cannot be read as {self._cls.__name__}: {error}") from error


class EnumConverter(AtomConverter):
    """The converter for an enum. A member is written as its value if that is valid JSON, and otherwise as its name."""

    family = enum.Enum
    has_user_class = True

    def __init__(self, cls: type[enum.Enum]) -> None:
        self._cls = cls
        base = _scalar_base(cls)
        # For an enum that inherits from `str`, `int` or `float`, this converter checks the type of incoming values.
        self._scalar = None if base is NONE else ScalarConverter({base})
        # The members whose values JSON cannot represent. They are written by name instead.
        self._by_name = {member.name: member for member in cls if find_problem(member.value)}

    def to_json(self, value: Any) -> Any:
        check_instance(value, self._cls, self._cls.__name__)
        return value.name if value.name in self._by_name else value.value

    def coerce(self, value: Any) -> Any:
        standard = to_standard(value)
        try:
            member = self._cls(standard)
        except ValueError, TypeError:
            return value
        # The lookup also finds 1 for True, and `_missing_` may return any member.
        return member if member.value.__class__ is standard.__class__ and member.value == standard else value

    def from_json(self, data: Any) -> Any:
        """Return the enum member with this value, or with this name if the member's value is not valid JSON."""
        if self._scalar is not None:
            self._scalar.from_json(data)
        try:
            return self._cls(data)
        except (ValueError, TypeError) as error:
            if data.__class__ is str and data in self._by_name:
                return self._by_name[data]
            raise ConversionError(str(error)) from error


class LiteralConverter(AtomConverter):
    """The converter for a ``Literal``. The constructor takes the allowed values and the JSON form of each."""

    def __init__(self, values: Sequence[Any], data: Sequence[Any]) -> None:
        """Build the lookup tables for both directions. ``data`` holds the JSON form of each of the allowed ``values``.

        Each table key includes the value's class, because ``1 == True`` would otherwise make two literals collide.
        """
        self.json_values = data
        self._names = ", ".join(map(repr, values))
        self._json_by_value = {
            (value.__class__, value): json_value for value, json_value in zip(values, data, strict=True)
        }
        self._value_by_json = {
            (json_value.__class__, json_value): value for value, json_value in zip(values, data, strict=True)
        }

    def to_json(self, value: Any) -> Any:
        return self._look_up(self._json_by_value, from_numpy(value))

    def coerce(self, value: Any) -> Any:
        """Replace a string or integer enum's member with its value, or the reverse, if only that one is allowed."""
        standard = to_standard(value)
        if not isinstance(standard, (str, int)) or (standard.__class__, standard) in self._json_by_value:
            return standard
        scalar = to_builtin_scalar(standard)
        allowed = self._value_by_json.get((scalar.__class__, scalar), value)
        return allowed if isinstance(allowed, enum.Enum) != isinstance(value, enum.Enum) else value

    def from_json(self, data: Any) -> Any:
        return self._look_up(self._value_by_json, data)

    def _look_up(self, table: dict[tuple[type, Any], Any], value: Any) -> Any:
        try:
            return table[value.__class__, value]
        except KeyError, TypeError:
            raise ConversionError(f"must be one of {self._names}, not {short_repr(value)}") from None


# ---- Containers --------------------------------------------------------------------------------------


class SequenceConverter(Converter):
    """The converter for a collection whose items all have one type. ``factory`` builds the collection from a list."""

    family = list

    def __init__(
        self, name: str, accepted: tuple[type[Any], ...], factory: Callable[[list[Any]], Any], item: Converter
    ) -> None:
        """Create the converter.

        ``name`` describes the type in error messages, ``accepted`` lists the classes that can be written, and ``item``
        converts each item.
        """
        self._name = name
        self._accepted = accepted
        self._factory = factory
        self._item = item
        self.has_user_class = item.has_user_class

    def to_json(self, value: Any) -> Any:
        if not isinstance(value, self._accepted):
            value = _array_as_list(value, self._accepted, self._name)
        return self._convert_items(self._item.to_json, value)

    def coerce(self, value: Any) -> Any:
        return coerce_collection(value, map(self._item.coerce, value)) if isinstance(value, self._accepted) else value

    def from_json(self, data: Any) -> Any:
        _check_json_type(data, list, self._name)
        return self._factory(self._item.from_exact_json(data) or self._convert_items(self._item.from_json, data))

    def are_plain(self, values: Collection[Any], is_parsed: bool) -> bool:
        return (
            self._factory is list
            and _ONLY_LIST.issuperset(map(type, values))
            and self._item.are_plain(list(chain.from_iterable(values)), is_parsed)
        )

    def to_exact_json(self, values: list[Any]) -> list[Any] | None:
        if self._factory is not list or not _ONLY_LIST.issuperset(map(type, values)):
            return None
        items = list(chain.from_iterable(values))
        converted = self._item.to_exact_json(items)
        if converted is None:
            return None
        remaining = iter(converted)
        return values if converted is items else [list(islice(remaining, len(value))) for value in values]

    def _convert_items(self, convert: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
        if self._item.passthrough_types.issuperset(map(type, items)):
            return list(items)
        converted: list[Any] = []
        try:
            for item in items:
                converted.append(convert(item))
        except ConversionError as error:
            raise error.prepend_location(f"[{len(converted)}]") from error.__cause__
        return converted


class SetConverter(SequenceConverter):
    """The converter for a set, which is written as a sorted list so that equal sets give equal bytes."""

    def to_json(self, value: Any) -> Any:
        """Return the set's items as a sorted list. Items that cannot be compared are sorted by their JSON text."""
        data = super().to_json(value)
        try:
            return sorted(data)
        except TypeError:
            return sorted(data, key=json.dumps)


class TupleConverter(Converter):
    """The converter for a tuple that has a separate type for each position."""

    family = list

    def __init__(
        self,
        name: str,
        accepted: tuple[type[Any], ...],
        factory: Callable[[list[Any]], Any],
        converters: list[Converter],
    ) -> None:
        """Create the converter, with one of ``converters`` for each position.

        ``name`` describes the type in error messages, ``accepted`` lists the classes that can be written, and
        ``factory`` builds the tuple from a list.
        """
        self._name = name
        self._accepted = accepted
        self._factory = factory
        self._parts = converters
        self.has_user_class = tuple not in accepted or any(part.has_user_class for part in converters)

    def to_json(self, value: Any) -> Any:
        if not isinstance(value, self._accepted):
            value = _array_as_list(value, self._accepted, self._name)
        return self._convert_items([converter.to_json for converter in self._parts], value)

    def coerce(self, value: Any) -> Any:
        if not isinstance(value, self._accepted) or len(value) != len(self._parts):
            return value
        return coerce_collection(value, (part.coerce(item) for part, item in zip(self._parts, value, strict=True)))

    def from_json(self, data: Any) -> Any:
        _check_json_type(data, list, self._name)
        return self._factory(self._convert_items([converter.from_json for converter in self._parts], data))

    def to_exact_json(self, values: list[Any]) -> list[Any] | None:
        if (columns := self._to_columns(values, _ONLY_TUPLE)) is None:
            return None
        converted = [part.to_exact_json(column) for part, column in zip(self._parts, columns, strict=True)]
        return None if None in converted else list(map(list, zip(*converted, strict=True)))

    def from_exact_json(self, data: list[Any]) -> list[Any] | None:
        if (columns := self._to_columns(data, _ONLY_LIST)) is None:
            return None
        is_plain = all(part.are_plain(column, True) for part, column in zip(self._parts, columns, strict=True))
        return list(map(tuple, data)) if is_plain else None

    def _to_columns(self, rows: list[Any], classes: frozenset[type]) -> list[list[Any]] | None:
        """Return the items by position, if the rows have these classes and match a plain, nonempty tuple."""
        count = len(self._parts)
        if self._factory is not tuple or not count or not classes.issuperset(map(type, rows)):
            return None
        return [list(map(itemgetter(n), rows)) for n in range(count)] if set(map(len, rows)) <= {count} else None

    def _convert_items(self, convert: list[Callable[[Any], Any]], items: Sequence[Any]) -> list[Any]:
        if len(items) != len(convert):
            raise ConversionError(f"must have {len(convert)} items to match {self._name}, not {len(items)}")
        return [
            _convert_child(convert_item, item, index)
            for index, (convert_item, item) in enumerate(zip(convert, items, strict=True))
        ]


class MappingConverter(Converter):
    """The converter for a mapping.

    It writes a JSON object if all keys convert to strings, and otherwise ``{"tq:entries": [[key, value], ...]}``.
    """

    family = dict

    def __init__(
        self, name: str, factory: Callable[[dict[Any, Any]], Any] | None, key: Converter, item: Converter
    ) -> None:
        """Create the converter. ``factory`` builds the declared class from a dict, and is None for a plain dict."""
        self._name = name
        self._factory = factory
        self._key = key
        self._plain_keys = key.passthrough_types & _ONLY_STR
        self._item = item
        self.has_user_class = key.has_user_class or item.has_user_class

    def to_json(self, value: Any) -> Any:
        if self._is_flat(value):
            return value.copy()
        if value.__class__ is not dict:
            check_instance(value, Mapping, self._name)
            _check_lossless(value)
        rows = self._convert_entries(self._key.to_json, self._item.to_json, value.items())
        return (
            dict(rows) if all(key.__class__ is str for key, _ in rows) else {ENTRIES_TAG: [list(row) for row in rows]}
        )

    def coerce(self, value: Any) -> Any:
        if not isinstance(value, Mapping):
            return value
        return coerce_dict(value, map(self._key.coerce, value), map(self._item.coerce, value.values()))

    def from_json(self, data: Any) -> Any:
        if self._factory is None and self._is_flat(data):
            return data.copy()
        _check_json_type(data, dict, self._name)
        rows: Any = data.items()
        if len(data) == 1 and data.get(ENTRIES_TAG).__class__ is list:
            rows = data[ENTRIES_TAG]
            if not all(row.__class__ is list and len(row) == 2 for row in rows):
                raise ConversionError(f"must be a list of [key, value] pairs to match {self._name}", f".{ENTRIES_TAG}")
        entries = dict(self._convert_entries(self._key.from_json, self._item.from_json, rows))
        return entries if self._factory is None else self._factory(entries)

    def are_plain(self, values: Collection[Any], is_parsed: bool) -> bool:
        if self._factory is not None or not _ONLY_DICT.issuperset(map(type, values)):
            return False
        if len(values) == 1:
            (keys,) = values
            items, has_tag = keys.values(), ENTRIES_TAG in keys
        else:
            keys, items = chain.from_iterable(values), list(chain.from_iterable(map(dict.values, values)))
            has_tag = any(map(contains, values, repeat(ENTRIES_TAG), strict=False))
        return not has_tag and self._plain_keys.issuperset(map(type, keys)) and self._item.are_plain(items, is_parsed)

    def _is_flat(self, value: Any) -> bool:
        """Return whether a value is a dict of scalars that need no conversion."""
        return (
            value.__class__ is dict
            and self._plain_keys.issuperset(map(type, value))
            and self._item.passthrough_types.issuperset(map(type, value.values()))
        )

    def _convert_entries(
        self, convert_key: Callable[[Any], Any], convert_item: Callable[[Any], Any], rows: Iterable[tuple[Any, Any]]
    ) -> list[tuple[Any, Any]]:
        passthrough_keys, passthrough_items = self._key.passthrough_types, self._item.passthrough_types
        converted = []
        for key, item in rows:
            try:
                new_key = key if key.__class__ in passthrough_keys else convert_key(key)
            except ConversionError as error:
                raise ConversionError(f"invalid dict key {short_repr(key)}: {error.problem.reason}") from error
            converted.append(
                (new_key, item if item.__class__ in passthrough_items else _convert_child(convert_item, item, key))
            )
        return converted


class ClassConverter(Converter):
    """The base class of the converters for dataclasses, attrs classes and Pydantic models.

    The class's JSON may be tagged with ``name``. With ``tag_unions``, the tag of any other class is rejected.
    """

    family = dict
    has_user_class = True

    def __init__(self, cls: type, name: str, *, tag_unions: bool) -> None:
        self.cls = cls
        self.name = name
        self._tag_unions = tag_unions

    @property
    def choices(self) -> Mapping[str, Sequence[Any]]:
        """The allowed JSON values of each written field whose type is a ``Literal``."""
        raise NotImplementedError

    @property
    def literals(self) -> Mapping[str, Any]:
        """The JSON value of each written field whose type is a ``Literal`` with one value."""
        return {name: values[0] for name, values in self.choices.items() if len(values) == 1}

    def is_named_by(self, data: Any, field: str) -> bool:
        """Return whether JSON is an instance of the class, and has a value for ``field``, which is in ``choices``."""
        return self.can_read(data) and field in data

    def has_received(self, restored: Any, field: str) -> bool:
        """Return whether the JSON from which an instance was read had one of the ``literals``."""
        return True


class RecordField(NamedTuple):
    """One field of a dataclass or attrs class.

    Attributes:
        name: The attribute's name, which is also its key in the JSON object.
        argument: The name of the constructor's parameter, or None if the field has ``init=False``.
    """

    name: str
    argument: str | None
    is_required: bool
    converter: Converter


_MISSING = sentinel("_MISSING")


class RecordConverter(ClassConverter):
    """The converter for a dataclass or attrs class, which is written with one key per constructor argument.

    A field with ``init=False`` is written only if the constructor would not reproduce its value.
    """

    def __init__(self, cls: type, name: str, fields: Sequence[RecordField], *, tag_unions: bool) -> None:
        super().__init__(cls, name, tag_unions=tag_unions)
        self._init_fields = [field for field in fields if field.argument is not None]
        self._post_init_fields = [field for field in fields if field.argument is None]
        self._names = {field.name for field in fields}
        self._passive_types = frozenset({cls} if fields and is_passive_dataclass(cls) else ())

    @property
    def choices(self) -> Mapping[str, Sequence[Any]]:
        return {
            name: converter.json_values
            for name, _, _, converter in self._init_fields
            if isinstance(converter, LiteralConverter)
        }

    def to_exact_json(self, values: list[Any]) -> list[Any] | None:
        if not self._passive_types.issuperset(map(type, values)):
            return None
        columns = {}
        for name, _, _, converter in self._init_fields:
            column = converter.to_exact_json(list(map(getattr, values, repeat(name), repeat(_MISSING))))
            if column is None:
                return None
            columns[name] = column
        return list(map(dict, map(zip, repeat(columns), zip(*columns.values(), strict=True))))

    def to_json(self, value: Any) -> Any:
        if value.__class__ is not self.cls:
            check_instance(value, self.cls, self.cls.__name__)
        data: dict[str, Any] = {}
        for name, _, _, converter in self._init_fields:
            field_value = getattr(value, name)
            data[name] = (
                field_value
                if field_value.__class__ in converter.passthrough_types
                else _convert_child(converter.to_json, field_value, name)
            )
        if self._post_init_fields:
            rebuilt = self.from_json(data)
            for name, _, _, converter in self._post_init_fields:
                actual = getattr(value, name, _MISSING)
                if actual is not _MISSING and find_difference(actual, getattr(rebuilt, name, _MISSING)) is not None:
                    data[name] = _convert_child(converter.to_json, actual, name)
        return data

    def coerce(self, value: Any) -> Any:
        if not isinstance(value, self.cls):
            return value
        fields = [field for field in (*self._init_fields, *self._post_init_fields) if hasattr(value, field.name)]
        return coerce_fields(value, {name: converter.coerce(getattr(value, name)) for name, _, _, converter in fields})

    def from_json(self, data: Any) -> Any:
        """Build an instance from a JSON object, and then set the ``init=False`` fields that it contains."""
        _check_json_type(data, dict, self.cls.__name__)
        if not self._names.issuperset(data):
            if (untagged := untag(data, self.name, rejects_others=self._tag_unions)) is not data:
                return self.from_json(untagged)
            raise _unknown_fields_error(data, self._names, self.cls)
        arguments: dict[Any, Any] = {}
        for name, argument, is_required, converter in self._init_fields:
            if name in data:
                value = data[name]
                arguments[argument] = (
                    value
                    if value.__class__ in converter.passthrough_types
                    else _convert_child(converter.from_json, value, name)
                )
            elif is_required:
                raise ConversionError(f"the required field {name!r} is missing", f".{name}")
        try:
            instance = self.cls(**arguments)
        except Exception as error:  # The user's constructor rejected these values.
            raise ConversionError(f"{self.cls.__name__}() raised {type(error).__name__}: {error}") from error
        for name, _, _, converter in self._post_init_fields:
            if name in data:
                object.__setattr__(instance, name, _convert_child(converter.from_json, data[name], name))
        return instance


class TypedDictConverter(Converter):
    """The converter for a ``TypedDict``. ``extra`` converts its ``extra_items``, and is None if it has none."""

    family = dict

    def __init__(
        self, cls: type, converters: Mapping[str, Converter], required: Iterable[str], extra: Converter | None
    ) -> None:
        self._cls = cls
        self._converters = converters
        self._required = sorted(required)
        self._extra = extra
        self.has_user_class = any(each.has_user_class for each in (*converters.values(), extra) if each)

    def to_json(self, value: Any) -> Any:
        if value.__class__ is not dict:
            check_instance(value, (dict, frozendict), self._cls.__name__)
            _check_lossless(value)
        return self._convert_fields(value, lambda converter: converter.to_json)

    def coerce(self, value: Any) -> Any:
        if not isinstance(value, dict) or (converters := self._find_converters(value)) is None:
            return value
        return coerce_dict(value, value, (converters[name].coerce(item) for name, item in value.items()))

    def from_json(self, data: Any) -> Any:
        _check_json_type(data, dict, self._cls.__name__)
        return self._convert_fields(data, lambda converter: converter.from_json)

    def _convert_fields(
        self, entries: dict[str, Any], select_method: Callable[[Converter], Callable[[Any], Any]]
    ) -> dict[str, Any]:
        """Check the keys, and convert each value with the method that ``select_method`` picks from its converter."""
        if (converters := self._find_converters(entries)) is None:
            raise _unknown_fields_error(entries, self._converters.keys(), self._cls)
        for name in self._required:
            if name not in entries:
                raise ConversionError(f"the required field {name!r} is missing", format_location(name))
        converted = {}
        for name, value in entries.items():
            converter = converters[name]
            converted[name] = (
                value
                if value.__class__ in converter.passthrough_types
                else _convert_child(select_method(converter), value, name)
            )
        return converted

    def _find_converters(self, entries: dict[str, Any]) -> Mapping[str, Converter] | None:
        """Return a converter for each key, or None if the type does not allow one of the keys."""
        if entries.keys() <= self._converters.keys():
            return self._converters
        if self._extra is None or not _ONLY_STR.issuperset(map(type, entries)):
            return None
        return dict.fromkeys(entries, self._extra) | dict(self._converters)


class SentinelConverter(Converter):
    """The converter for a ``sentinel``, which is its own type."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def to_json(self, value: Any) -> Any:
        if value is not self._value:
            raise ConversionError(f"must be {self._value.__name__}, not {short_repr(value)}")
        return {SENTINEL_TAG: value.__name__}

    def from_json(self, data: Any) -> Any:
        if data != {SENTINEL_TAG: self._value.__name__}:
            raise ConversionError(f"must be {self._value.__name__}, not {short_repr(data)}")
        return self._value


class TypeVariableConverter(Converter):
    """The converter for a type variable that has a default, a bound or constraints.

    Plain JSON is accepted too, because a caller can override a default, and a string is a ``Sequence``.

    Args:
        is_strict: Whether data that ``declared`` cannot read is an error, as it is after a class has changed.
        tag: The tag that marks the values of ``declared``, or None. Data without it is then left as it is.
    """

    def __init__(self, declared: Converter, *, is_strict: bool, tag: str | None) -> None:
        self._declared, self._is_strict, self._tag = declared, is_strict, tag
        self.family, self.has_user_class = declared.family, declared.has_user_class

    def to_json(self, value: Any) -> Any:
        if find_problem(value) is None:
            return value
        data = self._declared.to_json(value)
        return data if self._tag is None else {self._tag: data}

    def coerce(self, value: Any) -> Any:
        return value if find_problem(value) is None else self._declared.coerce(value)

    def from_json(self, data: Any) -> Any:
        if self._tag is not None:
            is_tagged = data.__class__ is dict and data.keys() == {self._tag}
            return self._declared.from_json(data[self._tag]) if is_tagged else data
        return self._declared.from_json(data) if self._is_strict or self._declared.can_read(data) else data


class ForwardConverter(Converter):
    """A placeholder for the converter of a recursive type. Its ``target`` is set once that converter is built."""

    def __init__(self, *, has_user_class: bool) -> None:
        self.has_user_class = has_user_class
        self.target: Converter = self

    def to_json(self, value: Any) -> Any:
        return self.target.to_json(value)

    def coerce(self, value: Any) -> Any:
        return self.target.coerce(value)

    def from_json(self, data: Any) -> Any:
        return self.target.from_json(data)


# ---- Helpers -----------------------------------------------------------------------------------------


def _convert_child(convert: Callable[[Any], Any], child: Any, key: Any) -> Any:
    """Convert a container's child. An error gets ``key`` added to its location."""
    try:
        return convert(child)
    except ConversionError as error:
        # Keep the error's original cause instead of adding one link to the chain for each level of nesting.
        raise error.prepend_location(format_location(key)) from error.__cause__


def check_instance(value: Any, cls: type | tuple[type, ...], name: str) -> None:
    if not isinstance(value, cls):
        if isinstance(cls, type) and cls.__name__ == value.__class__.__name__:
            raise ConversionError(describe_namesake(cls, value.__class__))
        raise _wrong_class_error(value, name)


def _wrong_class_error(value: Any, declared_name: str) -> ConversionError:
    reason = f"must be {declared_name}, not {with_article(value.__class__)} ({short_repr(value)})"
    advice = library_advice(value.__class__)
    return ConversionError(f"{reason}. {advice}" if advice else reason)


def _array_as_list(value: Any, accepted: tuple[type, ...], name: str) -> Any:
    """Convert a NumPy array where a list is accepted. Raises ``ConversionError`` for any other value."""
    converted = from_array(value) if issubclass(list, accepted) else value
    check_instance(converted, accepted, name)
    return converted


def _check_json_type(data: Any, cls: type, name: str) -> None:
    if data.__class__ is not cls:
        raise ConversionError(
            f"must be {JSON_TYPE_NAMES[cls]} to match {name}, not {json_type_name(data)} ({short_repr(data)})"
        )


def _check_lossless(container: Any) -> None:
    if loss := find_loss(container):
        raise ConversionError(loss)


def _unknown_fields_error(entries: Mapping[Any, Any], field_names: Iterable[str], cls: type) -> ConversionError:
    names = ", ".join(sorted(map(str, entries.keys() - field_names)))
    return UnknownFieldError(f"{cls.__name__} has no field {names}. Another version of the code may have sent it")
