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

from tq.app.serialization.error_text import WORDS, a, json_kind, place_of, shown
from tq.app.serialization.json_values import SCALARS, Unfit, fault_of
from tq.app.serialization.pydantic_models import dumps_of, model_from
from tq.app.serialization.roundtrip import difference

NONE: Final = type(None)
MARK: Final = "tq:"
"""Begins the one key of an object that stands for something else, which JSON does
not have or a reader would mistake."""
ENTRIES: Final = MARK + "entries"
SCALAR_TYPES: Final = (str, int, float, bool, NONE)


class Carrier:
    """Of one hint. classes: a value of these needs no look, in neither direction.
    reads_back: ``to_plain`` does it itself."""

    classes: frozenset[type] = frozenset()
    reads_back = False

    def to_plain(self, value: Any) -> Any:
        """What JSON carries. Raises Unfit."""
        raise NotImplementedError

    def from_plain(self, plain: Any) -> Any:
        """The value that ``to_plain`` was given. Raises Unfit."""
        raise NotImplementedError


class Undeclared(Carrier):
    """What JSON carries exactly, and nothing else."""

    classes = SCALARS

    def to_plain(self, value: Any) -> Any:
        fault = fault_of(value)
        if fault is not None:
            raise Unfit(fault.why, fault.place)
        return value

    def from_plain(self, plain: Any) -> Any:
        return plain


class Scalar(Carrier):
    """One of str, int, float, bool, None, or a choice of them. A float may be given as an int, an int as a bool."""

    def __init__(self, declared: Iterable[type]) -> None:
        found = set(declared)
        self._name = " or ".join("None" if kind is NONE else kind.__name__ for kind in SCALAR_TYPES if kind in found)
        if float in found:
            found.add(int)
        if int in found:
            found.add(bool)
        self._taken = tuple(found)
        self.has_floats = float in found
        self.classes = frozenset(found - {float})

    def to_plain(self, value: Any) -> Any:
        if isinstance(value, self._taken):
            return bare_scalar(value)
        raise Unfit(f"must be {self._name}, not {a(value.__class__)} ({shown(value)})")

    def from_plain(self, plain: Any) -> Any:
        if isinstance(plain, self._taken):
            return plain
        raise Unfit(f"must be {self._name}, not {json_kind(plain)} ({shown(plain)})")


def bare_scalar(value: Any) -> Any:
    """Of the class that JSON has for it: a subclass of ``str`` is a text. Raises
    Unfit for a float that is no number."""
    if value.__class__ in SCALARS:
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise Unfit(f"JSON cannot represent {float(value)!r}. Use None or a string")
        return float.__float__(value)
    return str.__str__(value) if isinstance(value, str) else int.__int__(value)


class Subclass(Carrier):
    """Of ``str``, ``int`` or ``float``, which may be given for it."""

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._scalar = Scalar({_scalar_of(kind)})

    def to_plain(self, value: Any) -> Any:
        return self._scalar.to_plain(value)

    def from_plain(self, plain: Any) -> Any:
        return self._kind(self._scalar.from_plain(plain))


def _scalar_of(kind: type) -> type:
    """What it inherits from; NONE: nothing that JSON has."""
    return next((base for base in (str, int, float) if issubclass(kind, base)), NONE)


class Leaf(Carrier):
    """What is written as a text, or a number, by functions of its own."""

    def __init__(self, kind: type, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> None:
        self._kind = kind
        self._write = write
        self._read = read

    def to_plain(self, value: Any) -> Any:
        _check(value, self._kind, self._kind.__name__)
        return self._write(value)

    def from_plain(self, plain: Any) -> Any:
        try:
            return self._read(plain)
        except (ValueError, ArithmeticError) as error:
            raise Unfit(f"{shown(plain)} cannot be read as {self._kind.__name__}: {error}") from error


class Enumerated(Carrier):
    """A member goes as its value if JSON carries that, else as its name."""

    def __init__(self, kind: type[enum.Enum]) -> None:
        self._kind = kind
        self._scalar = None if _scalar_of(kind) is NONE else Scalar({_scalar_of(kind)})
        self._named = {member.name: member for member in kind if fault_of(member.value)}

    def to_plain(self, value: Any) -> Any:
        _check(value, self._kind, self._kind.__name__)
        return value.name if value.name in self._named else value.value

    def from_plain(self, plain: Any) -> Any:
        if self._scalar is not None:
            self._scalar.from_plain(plain)
        try:
            return self._kind(plain)
        except (ValueError, TypeError) as error:
            if plain.__class__ is str and plain in self._named:
                return self._named[plain]
            raise Unfit(str(error)) from error


class Choice(Carrier):
    """A Literal. plain: of each of its values."""

    def __init__(self, values: Sequence[Any], plain: Sequence[Any]) -> None:
        self._names = ", ".join(map(repr, values))
        self._plain = {(value.__class__, value): one for value, one in zip(values, plain, strict=True)}
        self._values = {(one.__class__, one): value for value, one in zip(values, plain, strict=True)}

    def to_plain(self, value: Any) -> Any:
        return self._found(self._plain, value)

    def from_plain(self, plain: Any) -> Any:
        return self._found(self._values, plain)

    def _found(self, known: dict[tuple[type, Any], Any], value: Any) -> Any:
        """By class first: 1 is equal to True."""
        try:
            return known[value.__class__, value]
        except (KeyError, TypeError):
            raise Unfit(f"must be one of {self._names}, not {shown(value)}") from None


# ---- containers ------------------------------------------------------------------------------------------


class Items(Carrier):
    """A list of things of one type. made: what ``from_plain`` makes of the list."""

    def __init__(self, name: str, taken: tuple[type, ...], made: Callable[[list[Any]], Any], item: Carrier) -> None:
        self._name = name
        self._taken = taken
        self._made = made
        self._item = item

    def to_plain(self, value: Any) -> Any:
        _check(value, self._taken, self._name)
        return self._each(self._item.to_plain, value)

    def from_plain(self, plain: Any) -> Any:
        _check_json(plain, list, self._name)
        return self._made(self._each(self._item.from_plain, plain))

    def _each(self, do: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
        if set(map(type, items)) <= self._item.classes:
            return list(items)
        done: list[Any] = []
        try:
            for item in items:
                done.append(do(item))
        except Unfit as error:
            raise error.within(f"[{len(done)}]") from error.__cause__
        return done


class SetItems(Items):
    """A set, as a list in an order that is the same in each process: equal calls are equal bytes."""

    def to_plain(self, value: Any) -> Any:
        plain = super().to_plain(value)
        try:
            return sorted(plain)
        except TypeError:
            return sorted(plain, key=json.dumps)


class Places(Carrier):
    """A tuple with a type for each place."""

    def __init__(
        self, name: str, taken: tuple[type, ...], made: Callable[[list[Any]], Any], parts: list[Carrier]
    ) -> None:
        self._name = name
        self._taken = taken
        self._made = made
        self._parts = parts

    def to_plain(self, value: Any) -> Any:
        _check(value, self._taken, self._name)
        return self._each([part.to_plain for part in self._parts], value)

    def from_plain(self, plain: Any) -> Any:
        _check_json(plain, list, self._name)
        return self._made(self._each([part.from_plain for part in self._parts], plain))

    def _each(self, do: list[Callable[[Any], Any]], items: Sequence[Any]) -> list[Any]:
        if len(items) != len(do):
            raise Unfit(f"must have {len(do)} items to match {self._name}, not {len(items)}")
        return [_part(one, item, place) for place, (one, item) in enumerate(zip(do, items, strict=True))]


class Entries(Carrier):
    """An object where all keys are carried as texts, else ``{"tq:entries": [[key, value], ...]}``."""

    def __init__(self, name: str, made: Callable[[dict[Any, Any]], Any] | None, key: Carrier, item: Carrier) -> None:
        """made: what the declared class makes of a dict; None: it is one."""
        self._name = name
        self._made = made
        self._key = key
        self._item = item

    def to_plain(self, value: Any) -> Any:
        _check(value, Mapping, self._name)
        rows = self._each(self._key.to_plain, self._item.to_plain, value.items())
        return dict(rows) if all(key.__class__ is str for key, _ in rows) else {ENTRIES: [list(row) for row in rows]}

    def from_plain(self, plain: Any) -> Any:
        _check_json(plain, dict, self._name)
        rows: Any = plain.items()
        if len(plain) == 1 and plain.get(ENTRIES).__class__ is list:
            rows = plain[ENTRIES]
            if not all(row.__class__ is list and len(row) == 2 for row in rows):
                raise Unfit(f"must be a list of [key, value] pairs to match {self._name}", f".{ENTRIES}")
        found = dict(self._each(self._key.from_plain, self._item.from_plain, rows))
        return found if self._made is None else self._made(found)

    def _each(
        self, key_of: Callable[[Any], Any], item_of: Callable[[Any], Any], rows: Iterable[tuple[Any, Any]]
    ) -> list[tuple[Any, Any]]:
        keys, items = self._key.classes, self._item.classes
        done = []
        for key, item in rows:
            try:
                new_key = key if key.__class__ in keys else key_of(key)
            except Unfit as error:
                raise Unfit(f"invalid dict key {shown(key)}: {error.fault.why}") from error
            done.append((new_key, item if item.__class__ in items else _part(item_of, item, key)))
        return done


class Field(NamedTuple):
    """name: in the object. argument: of the class, when it is made; None: it is set afterwards."""

    name: str
    argument: str | None
    is_required: bool
    carrier: Carrier


_GONE: Final = object()


class Record(Carrier):
    """A dataclass or an attrs class: an object with a member for each field that its making takes.

    A field that it does not take (``init=False``) is left out as long as making it gives the same one.
    """

    def __init__(self, kind: type, fields: Sequence[Field]) -> None:
        self._kind = kind
        self._given = [field for field in fields if field.argument is not None]
        self._late = [field for field in fields if field.argument is None]
        self._names = {field.name for field in fields}

    def to_plain(self, value: Any) -> Any:
        _check(value, self._kind, self._kind.__name__)
        plain: dict[str, Any] = {}
        for name, _, _, carrier in self._given:
            part = getattr(value, name)
            plain[name] = part if part.__class__ in carrier.classes else _part(carrier.to_plain, part, name)
        if self._late:
            made = self.from_plain(plain)
            for name, _, _, carrier in self._late:
                here = getattr(value, name, _GONE)
                if here is not _GONE and difference(here, getattr(made, name, _GONE)) is not None:
                    plain[name] = _part(carrier.to_plain, here, name)
        return plain

    def from_plain(self, plain: Any) -> Any:
        _check_json(plain, dict, self._kind.__name__)
        if not plain.keys() <= self._names:
            raise _unknown(plain, self._names, self._kind)
        given: dict[Any, Any] = {}
        for name, argument, is_required, carrier in self._given:
            if name in plain:
                value = plain[name]
                given[argument] = (
                    value if value.__class__ in carrier.classes else _part(carrier.from_plain, value, name)
                )
            elif is_required:
                raise Unfit(f"the required field {name!r} is missing", f".{name}")
        try:
            made = self._kind(**given)
        except Exception as error:  # what the user's class says of these values
            raise Unfit(f"{self._kind.__name__}() raised {type(error).__name__}: {error}") from error
        for name, _, _, carrier in self._late:
            if name in plain:
                object.__setattr__(made, name, _part(carrier.from_plain, plain[name], name))
        return made


class Keyed(Carrier):
    """A TypedDict."""

    def __init__(self, kind: type, carriers: Mapping[str, Carrier], required: Iterable[str]) -> None:
        self._kind = kind
        self._carriers = carriers
        self._required = sorted(required)

    def to_plain(self, value: Any) -> Any:
        _check(value, dict, self._kind.__name__)
        return self._each(value, lambda carrier: carrier.to_plain)

    def from_plain(self, plain: Any) -> Any:
        _check_json(plain, dict, self._kind.__name__)
        return self._each(plain, lambda carrier: carrier.from_plain)

    def _each(self, entries: dict[str, Any], way: Callable[[Carrier], Callable[[Any], Any]]) -> dict[str, Any]:
        if not entries.keys() <= self._carriers.keys():
            raise _unknown(entries, self._carriers.keys(), self._kind)
        for name in self._required:
            if name not in entries:
                raise Unfit(f"the required field {name!r} is missing", place_of(name))
        done = {}
        for name, value in entries.items():
            carrier = self._carriers[name]
            done[name] = value if value.__class__ in carrier.classes else _part(way(carrier), value, name)
        return done


class Model(Carrier):
    """Of Pydantic."""

    reads_back = True

    def __init__(self, kind: type) -> None:
        self._kind = kind

    def to_plain(self, value: Any) -> Any:
        _check(value, self._kind, self._kind.__name__)
        fault = None
        for plain in dumps_of(value):
            try:
                fault = difference(value, self.from_plain(plain))
            except Unfit as error:
                fault = error.fault
            if fault is None:
                return plain
        assert fault is not None
        raise Unfit(fault.why, fault.place)

    def from_plain(self, plain: Any) -> Any:
        try:
            return model_from(self._kind, plain)
        except ValueError as error:
            raise Unfit(f"is not a valid {self._kind.__name__}: {error}") from error


class Later(Carrier):
    """Stands for a type within itself until its carrier is made."""

    def __init__(self) -> None:
        self.carrier: Carrier = self

    def to_plain(self, value: Any) -> Any:
        return self.carrier.to_plain(value)

    def from_plain(self, plain: Any) -> Any:
        return self.carrier.from_plain(plain)


# ---- small things ----------------------------------------------------------------------------------------


def _part(way: Callable[[Any], Any], thing: Any, key: Any) -> Any:
    """What stands under ``key``, carried."""
    try:
        return way(thing)
    except Unfit as error:
        raise error.within(place_of(key)) from error.__cause__


def _check(value: Any, kind: type | tuple[type, ...], name: str) -> None:
    if not isinstance(value, kind):
        raise Unfit(f"must be {name}, not {a(value.__class__)} ({shown(value)})")


def _check_json(plain: Any, kind: type, name: str) -> None:
    if plain.__class__ is not kind:
        raise Unfit(f"must be {WORDS[kind]} to match {name}, not {json_kind(plain)} ({shown(plain)})")


def _unknown(entries: Mapping[Any, Any], known: Iterable[str], kind: type) -> Unfit:
    names = ", ".join(sorted(map(str, entries.keys() - known)))
    return Unfit(f"{kind.__name__} has no field {names}. Another version of the code may have sent the value")
