"""What carries values of one type: to what JSON has, and back.

Each looks at the kind of what it is given, in both directions, and makes nothing fit. What stands here is exact for the
types of Python; what users' classes do when they are made is found by reading back, see ``typed``.
"""

from __future__ import annotations

import enum
import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from tq.app.serialization.error_text import JSON_TYPE_NAMES, format_location, json_type_name, short_repr, with_article
from tq.app.serialization.json_values import SCALARS, ConversionError, find_problem
from tq.app.serialization.pydantic_models import iter_dumps, load_model
from tq.app.serialization.roundtrip import find_difference

NONE: Final = type(None)
TAG_PREFIX: Final = "tq:"
"""Begins the one key of an object that stands for something else, which JSON does
not have or a reader would mistake."""
ENTRIES_TAG: Final = TAG_PREFIX + "entries"
SCALAR_TYPES: Final = (str, int, float, bool, NONE)


class Converter:
    """Of one hint. classes: a value of these needs no look, in neither direction.
    reads_back: ``to_plain`` does it itself."""

    passthrough_types: frozenset[type] = frozenset()
    verifies_round_trip = False

    def to_json(self, value: Any) -> Any:
        """What JSON carries. Raises Unfit."""
        raise NotImplementedError

    def from_json(self, plain: Any) -> Any:
        """The value that ``to_plain`` was given. Raises Unfit."""
        raise NotImplementedError


class UntypedConverter(Converter):
    """What JSON carries exactly, and nothing else."""

    passthrough_types = SCALARS

    def to_json(self, value: Any) -> Any:
        fault = find_problem(value)
        if fault is not None:
            raise ConversionError(fault.reason, fault.location)
        return value

    def from_json(self, plain: Any) -> Any:
        return plain


class ScalarConverter(Converter):
    """One of str, int, float, bool, None, or a choice of them. A float may be given as an int, an int as a bool."""

    def __init__(self, declared: Iterable[type]) -> None:
        found = set(declared)
        self._name = " or ".join("None" if kind is NONE else kind.__name__ for kind in SCALAR_TYPES if kind in found)
        if float in found:
            found.add(int)
        if int in found:
            found.add(bool)
        self._accepted = tuple(found)
        self.has_floats = float in found
        self.passthrough_types = frozenset(found - {float})

    def to_json(self, value: Any) -> Any:
        if isinstance(value, self._accepted):
            return to_builtin_scalar(value)
        raise ConversionError(f"must be {self._name}, not {with_article(value.__class__)} ({short_repr(value)})")

    def from_json(self, plain: Any) -> Any:
        if isinstance(plain, self._accepted):
            return plain
        raise ConversionError(f"must be {self._name}, not {json_type_name(plain)} ({short_repr(plain)})")


def to_builtin_scalar(value: Any) -> Any:
    """Of the class that JSON has for it: a subclass of ``str`` is a text. Raises
    Unfit for a float that is no number."""
    if value.__class__ in SCALARS:
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise ConversionError(f"JSON cannot represent {float(value)!r}. Use None or a string")
        return float.__float__(value)
    return str.__str__(value) if isinstance(value, str) else int.__int__(value)


class ScalarSubclassConverter(Converter):
    """Of ``str``, ``int`` or ``float``, which may be given for it."""

    def __init__(self, kind: type) -> None:
        self._cls = kind
        self._scalar = ScalarConverter({_scalar_base(kind)})

    def to_json(self, value: Any) -> Any:
        return self._scalar.to_json(value)

    def from_json(self, plain: Any) -> Any:
        return self._cls(self._scalar.from_json(plain))


def _scalar_base(kind: type) -> type:
    """What it inherits from; NONE: nothing that JSON has."""
    return next((base for base in (str, int, float) if issubclass(kind, base)), NONE)


class LeafConverter(Converter):
    """What is written as a text, or a number, by functions of its own."""

    def __init__(self, kind: type, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> None:
        self._cls = kind
        self._write = write
        self._read = read

    def to_json(self, value: Any) -> Any:
        _check_instance(value, self._cls, self._cls.__name__)
        return self._write(value)

    def from_json(self, plain: Any) -> Any:
        try:
            return self._read(plain)
        except (ValueError, ArithmeticError) as error:
            raise ConversionError(f"{short_repr(plain)} cannot be read as {self._cls.__name__}: {error}") from error


class EnumConverter(Converter):
    """A member goes as its value if JSON carries that, else as its name."""

    def __init__(self, kind: type[enum.Enum]) -> None:
        self._cls = kind
        self._scalar = None if _scalar_base(kind) is NONE else ScalarConverter({_scalar_base(kind)})
        self._by_name = {member.name: member for member in kind if find_problem(member.value)}

    def to_json(self, value: Any) -> Any:
        _check_instance(value, self._cls, self._cls.__name__)
        return value.name if value.name in self._by_name else value.value

    def from_json(self, plain: Any) -> Any:
        if self._scalar is not None:
            self._scalar.from_json(plain)
        try:
            return self._cls(plain)
        except (ValueError, TypeError) as error:
            if plain.__class__ is str and plain in self._by_name:
                return self._by_name[plain]
            raise ConversionError(str(error)) from error


class LiteralConverter(Converter):
    """A Literal. plain: of each of its values."""

    def __init__(self, values: Sequence[Any], plain: Sequence[Any]) -> None:
        self._names = ", ".join(map(repr, values))
        self._json_by_value = {(value.__class__, value): one for value, one in zip(values, plain, strict=True)}
        self._value_by_json = {(one.__class__, one): value for value, one in zip(values, plain, strict=True)}

    def to_json(self, value: Any) -> Any:
        return self._look_up(self._json_by_value, value)

    def from_json(self, plain: Any) -> Any:
        return self._look_up(self._value_by_json, plain)

    def _look_up(self, known: dict[tuple[type, Any], Any], value: Any) -> Any:
        """By class first: 1 is equal to True."""
        try:
            return known[value.__class__, value]
        except (KeyError, TypeError):
            raise ConversionError(f"must be one of {self._names}, not {short_repr(value)}") from None


# ---- containers ------------------------------------------------------------------------------------------


class SequenceConverter(Converter):
    """A list of things of one type. made: what ``from_plain`` makes of the list."""

    def __init__(self, name: str, taken: tuple[type, ...], made: Callable[[list[Any]], Any], item: Converter) -> None:
        self._name = name
        self._accepted = taken
        self._factory = made
        self._item = item

    def to_json(self, value: Any) -> Any:
        _check_instance(value, self._accepted, self._name)
        return self._convert_items(self._item.to_json, value)

    def from_json(self, plain: Any) -> Any:
        _check_json_type(plain, list, self._name)
        return self._factory(self._convert_items(self._item.from_json, plain))

    def _convert_items(self, do: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
        if set(map(type, items)) <= self._item.passthrough_types:
            return list(items)
        done: list[Any] = []
        try:
            for item in items:
                done.append(do(item))
        except ConversionError as error:
            raise error.prepend_location(f"[{len(done)}]") from error.__cause__
        return done


class SetConverter(SequenceConverter):
    """A set, as a list in an order that is the same in each process: equal calls are equal bytes."""

    def to_json(self, value: Any) -> Any:
        plain = super().to_json(value)
        try:
            return sorted(plain)
        except TypeError:
            return sorted(plain, key=json.dumps)


class TupleConverter(Converter):
    """A tuple with a type for each place."""

    def __init__(
        self, name: str, taken: tuple[type, ...], made: Callable[[list[Any]], Any], parts: list[Converter]
    ) -> None:
        self._name = name
        self._accepted = taken
        self._factory = made
        self._parts = parts

    def to_json(self, value: Any) -> Any:
        _check_instance(value, self._accepted, self._name)
        return self._convert_items([part.to_json for part in self._parts], value)

    def from_json(self, plain: Any) -> Any:
        _check_json_type(plain, list, self._name)
        return self._factory(self._convert_items([part.from_json for part in self._parts], plain))

    def _convert_items(self, do: list[Callable[[Any], Any]], items: Sequence[Any]) -> list[Any]:
        if len(items) != len(do):
            raise ConversionError(f"must have {len(do)} items to match {self._name}, not {len(items)}")
        return [_convert_child(one, item, place) for place, (one, item) in enumerate(zip(do, items, strict=True))]


class MappingConverter(Converter):
    """An object where all keys are carried as texts, else ``{"tq:entries": [[key, value], ...]}``."""

    def __init__(
        self, name: str, made: Callable[[dict[Any, Any]], Any] | None, key: Converter, item: Converter
    ) -> None:
        """made: what the declared class makes of a dict; None: it is one."""
        self._name = name
        self._factory = made
        self._key = key
        self._item = item

    def to_json(self, value: Any) -> Any:
        _check_instance(value, Mapping, self._name)
        rows = self._convert_entries(self._key.to_json, self._item.to_json, value.items())
        return (
            dict(rows) if all(key.__class__ is str for key, _ in rows) else {ENTRIES_TAG: [list(row) for row in rows]}
        )

    def from_json(self, plain: Any) -> Any:
        _check_json_type(plain, dict, self._name)
        rows: Any = plain.items()
        if len(plain) == 1 and plain.get(ENTRIES_TAG).__class__ is list:
            rows = plain[ENTRIES_TAG]
            if not all(row.__class__ is list and len(row) == 2 for row in rows):
                raise ConversionError(f"must be a list of [key, value] pairs to match {self._name}", f".{ENTRIES_TAG}")
        found = dict(self._convert_entries(self._key.from_json, self._item.from_json, rows))
        return found if self._factory is None else self._factory(found)

    def _convert_entries(
        self, key_of: Callable[[Any], Any], item_of: Callable[[Any], Any], rows: Iterable[tuple[Any, Any]]
    ) -> list[tuple[Any, Any]]:
        keys, items = self._key.passthrough_types, self._item.passthrough_types
        done = []
        for key, item in rows:
            try:
                new_key = key if key.__class__ in keys else key_of(key)
            except ConversionError as error:
                raise ConversionError(f"invalid dict key {short_repr(key)}: {error.problem.reason}") from error
            done.append((new_key, item if item.__class__ in items else _convert_child(item_of, item, key)))
        return done


class RecordField(NamedTuple):
    """name: in the object. argument: of the class, when it is made; None: it is set afterwards."""

    name: str
    argument: str | None
    is_required: bool
    converter: Converter


_MISSING: Final = object()


class RecordConverter(Converter):
    """A dataclass or an attrs class: an object with a member for each field that its making takes.

    A field that it does not take (``init=False``) is left out as long as making it gives the same one.
    """

    def __init__(self, kind: type, fields: Sequence[RecordField]) -> None:
        self._cls = kind
        self._init_fields = [field for field in fields if field.argument is not None]
        self._post_init_fields = [field for field in fields if field.argument is None]
        self._names = {field.name for field in fields}

    def to_json(self, value: Any) -> Any:
        _check_instance(value, self._cls, self._cls.__name__)
        plain: dict[str, Any] = {}
        for name, _, _, carrier in self._init_fields:
            part = getattr(value, name)
            plain[name] = (
                part if part.__class__ in carrier.passthrough_types else _convert_child(carrier.to_json, part, name)
            )
        if self._post_init_fields:
            made = self.from_json(plain)
            for name, _, _, carrier in self._post_init_fields:
                here = getattr(value, name, _MISSING)
                if here is not _MISSING and find_difference(here, getattr(made, name, _MISSING)) is not None:
                    plain[name] = _convert_child(carrier.to_json, here, name)
        return plain

    def from_json(self, plain: Any) -> Any:
        _check_json_type(plain, dict, self._cls.__name__)
        if not plain.keys() <= self._names:
            raise _unknown_fields_error(plain, self._names, self._cls)
        given: dict[Any, Any] = {}
        for name, argument, is_required, carrier in self._init_fields:
            if name in plain:
                value = plain[name]
                given[argument] = (
                    value
                    if value.__class__ in carrier.passthrough_types
                    else _convert_child(carrier.from_json, value, name)
                )
            elif is_required:
                raise ConversionError(f"the required field {name!r} is missing", f".{name}")
        try:
            made = self._cls(**given)
        except Exception as error:  # what the user's class says of these values
            raise ConversionError(f"{self._cls.__name__}() raised {type(error).__name__}: {error}") from error
        for name, _, _, carrier in self._post_init_fields:
            if name in plain:
                object.__setattr__(made, name, _convert_child(carrier.from_json, plain[name], name))
        return made


class TypedDictConverter(Converter):
    """A TypedDict."""

    def __init__(self, kind: type, carriers: Mapping[str, Converter], required: Iterable[str]) -> None:
        self._cls = kind
        self._converters = carriers
        self._required = sorted(required)

    def to_json(self, value: Any) -> Any:
        _check_instance(value, dict, self._cls.__name__)
        return self._convert_fields(value, lambda carrier: carrier.to_json)

    def from_json(self, plain: Any) -> Any:
        _check_json_type(plain, dict, self._cls.__name__)
        return self._convert_fields(plain, lambda carrier: carrier.from_json)

    def _convert_fields(
        self, entries: dict[str, Any], way: Callable[[Converter], Callable[[Any], Any]]
    ) -> dict[str, Any]:
        if not entries.keys() <= self._converters.keys():
            raise _unknown_fields_error(entries, self._converters.keys(), self._cls)
        for name in self._required:
            if name not in entries:
                raise ConversionError(f"the required field {name!r} is missing", format_location(name))
        done = {}
        for name, value in entries.items():
            carrier = self._converters[name]
            done[name] = (
                value if value.__class__ in carrier.passthrough_types else _convert_child(way(carrier), value, name)
            )
        return done


class PydanticConverter(Converter):
    """Of Pydantic."""

    verifies_round_trip = True

    def __init__(self, kind: type) -> None:
        self._cls = kind

    def to_json(self, value: Any) -> Any:
        _check_instance(value, self._cls, self._cls.__name__)
        fault = None
        for plain in iter_dumps(value):
            try:
                fault = find_difference(value, self.from_json(plain))
            except ConversionError as error:
                fault = error.problem
            if fault is None:
                return plain
        assert fault is not None
        raise ConversionError(fault.reason, fault.location)

    def from_json(self, plain: Any) -> Any:
        try:
            return load_model(self._cls, plain)
        except ValueError as error:
            raise ConversionError(f"is not a valid {self._cls.__name__}: {error}") from error


class ForwardConverter(Converter):
    """Stands for a type within itself until its carrier is made."""

    def __init__(self) -> None:
        self.target: Converter = self

    def to_json(self, value: Any) -> Any:
        return self.target.to_json(value)

    def from_json(self, plain: Any) -> Any:
        return self.target.from_json(plain)


# ---- small things ----------------------------------------------------------------------------------------


def _convert_child(way: Callable[[Any], Any], thing: Any, key: Any) -> Any:
    """What stands under ``key``, carried."""
    try:
        return way(thing)
    except ConversionError as error:
        raise error.prepend_location(format_location(key)) from error.__cause__


def _check_instance(value: Any, kind: type | tuple[type, ...], name: str) -> None:
    if not isinstance(value, kind):
        raise ConversionError(f"must be {name}, not {with_article(value.__class__)} ({short_repr(value)})")


def _check_json_type(plain: Any, kind: type, name: str) -> None:
    if plain.__class__ is not kind:
        raise ConversionError(
            f"must be {JSON_TYPE_NAMES[kind]} to match {name}, not {json_type_name(plain)} ({short_repr(plain)})"
        )


def _unknown_fields_error(entries: Mapping[Any, Any], known: Iterable[str], kind: type) -> ConversionError:
    names = ", ".join(sorted(map(str, entries.keys() - known)))
    return ConversionError(f"{kind.__name__} has no field {names}. Another version of the code may have sent the value")
