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

from tq.app.serialization.class_fields import Names, Unknown, evaluated, types_of, with_variables
from tq.app.serialization.converters import (
    NONE,
    SCALAR_TYPES,
    Carrier,
    Choice,
    Entries,
    Enumerated,
    Field,
    Items,
    Keyed,
    Later,
    Model,
    Places,
    Record,
    Scalar,
    SetItems,
    Subclass,
    Undeclared,
)
from tq.app.serialization.error_text import name_of
from tq.app.serialization.json_values import DEPTH_MAX, Unfit, fault_of, guarded
from tq.app.serialization.pydantic_models import is_model
from tq.app.serialization.roundtrip import difference
from tq.app.serialization.scalars import LEAVES
from tq.app.serialization.unions import Maybe, OneOf, is_union, members, remembering


@attrs.frozen
class Unresolved:
    """Stands for a hint that names what cannot be found. may_come: it may be defined later."""

    text: str
    why: str
    may_come: bool = True


class Exact(Carrier):
    """What is to be sent is read back, and compared."""

    def __init__(self, carrier: Carrier, *, holds_itself: bool) -> None:
        self._carrier = carrier
        self._holds_itself = holds_itself

    def to_plain(self, value: Any) -> Any:
        return self._do(self._sent, value)

    def from_plain(self, plain: Any) -> Any:
        return self._do(self._carrier.from_plain, plain)

    def _do(self, way: abc.Callable[[Any], Any], value: Any) -> Any:
        try:
            if not self._holds_itself:
                return guarded(way, value)
            with remembering():
                return guarded(way, value)
        except RecursionError as error:
            raise Unfit(f"the value is nested deeper than {DEPTH_MAX} levels, or contains itself") from error

    def _sent(self, value: Any) -> Any:
        plain = self._carrier.to_plain(value)
        fault = None if self._carrier.reads_back else difference(value, self._carrier.from_plain(plain))
        if fault is None and self._holds_itself:
            fault = fault_of(plain)
        if fault is not None:
            raise Unfit(fault.why, fault.place)
        return plain


class Flat(Carrier):
    """A list of scalars, or a dict of them by text: if that is what it is, it is
    carried as it is. All else is for ``other``."""

    def __init__(self, kind: type, scalar: Scalar, other: Carrier) -> None:
        self._kind = kind
        self._classes = scalar.classes
        self._has_floats = scalar.has_floats
        self._other = other

    def _is_flat(self, value: Any) -> bool:
        if value.__class__ is not self._kind:
            return False
        items: Any = value
        if self._kind is dict:
            if not set(map(type, items)) <= _TEXT:
                return False
            items = items.values()
        kinds = set(map(type, items))
        if float in kinds and self._has_floats:
            kinds.remove(float)
            return kinds <= self._classes and all(map(math.isfinite, items))
        return kinds <= self._classes

    def to_plain(self, value: Any) -> Any:
        return value if self._is_flat(value) else self._other.to_plain(value)

    def from_plain(self, plain: Any) -> Any:
        return plain if self._is_flat(plain) else self._other.from_plain(plain)


def carrier_of(hint: Any) -> Carrier:
    """Raises Unfit for a hint whose values cannot be carried, and Unknown if it names what cannot be found."""
    maker = _Maker()
    carrier = maker.of(hint)
    if isinstance(carrier, (Undeclared, Scalar)):
        return carrier
    exact = Exact(carrier, holds_itself=maker.found_circle)
    hint = bare(hint)
    parts = [bare(part) for part in get_args(hint)]
    kind = _FLAT.get((get_origin(hint), len(parts)))
    if kind is not None and parts[-1] in SCALAR_TYPES and parts[:-1] in ([], [str]):
        return Flat(kind, Scalar(parts[-1:]), exact)
    return exact


def bare(hint: Any) -> Any:
    """Without what says nothing of the value: Annotated, Final, Required ..."""
    while True:
        origin = get_origin(hint)
        if origin is typing.Annotated or origin in _SAY_NOTHING or getattr(origin, "__name__", "") == "ReadOnly":
            hint = get_args(hint)[0]
        elif isinstance(hint, typing.NewType):
            hint = hint.__supertype__
        elif _is_alias(hint):
            hint = with_variables(hint.__value__, dict(zip(_parameters(hint), get_args(hint), strict=False)))
        elif hint in (typing.NoReturn, typing.Never, None):
            return NONE
        elif hint is typing.LiteralString:
            return str
        else:
            return hint


def promise_of(hint: Any) -> type | None:
    """What a value has to be of which no more is declared than that one can go through it: any class will do, a
    generator or a range too."""
    hint = bare(hint)
    if is_union(hint):  # with None, which it may be, too
        parts = [part for part in members(hint) if part is not NONE]
        return promise_of(parts[0]) if len(parts) == 1 else None
    kind = get_origin(hint) or hint
    return kind if kind in (abc.Iterable, abc.Collection, abc.Sequence) else None


def listed(value: Any, promise: Any) -> Any:
    """As the list that is carried. Texts, maps and sets are no lists, though one can go through them."""
    if promise is None or value.__class__ is list or isinstance(value, _NO_LISTS) or not isinstance(value, promise):
        return value
    return list(value)


_NO_LISTS: Final = (tuple, str, bytes, bytearray, memoryview, set, frozenset, abc.Mapping)


def _is_alias(hint: Any) -> bool:
    """``type X = ...``, since Python 3.12; also with its parameters."""
    return type(get_origin(hint) or hint).__name__ == "TypeAliasType"


def _parameters(alias: Any) -> tuple[Any, ...]:
    parameters: tuple[Any, ...] = getattr(get_origin(alias) or alias, "__type_params__", ())
    return parameters


class _Maker:
    """Makes the carriers of one hint and all that it holds. found_circle: it holds itself."""

    def __init__(self) -> None:
        self.found_circle = False
        self._self: Any = None  # what ``Self`` is here
        self._names: dict[str, Any] = {}
        self._named: dict[tuple[int, str], Carrier] = {}  # what may hold itself: by its class, or alias

    def of(self, hint: Any) -> Carrier:
        """Raises Unfit."""
        if _is_alias(hint):
            self._learn(Names(vars(sys.modules.get(hint.__module__, typing))))
            return self._once(hint, lambda: self._of(bare(hint)))
        if get_origin(hint) is typing.Annotated:
            for extra in hint.__metadata__:
                self._learn(extra)
        return self._of(bare(hint))

    def _learn(self, names: Any) -> None:
        if isinstance(names, Names):
            self._names.update(names.found)

    def _quoted(self, text: str) -> Carrier:
        try:
            hint = evaluated(text, self._names)
        except NameError as error:
            raise Unknown(f"the type {text} cannot be found ({error})") from error
        return self.of(hint)

    def _of(self, hint: Any) -> Carrier:
        if isinstance(hint, Unresolved):
            why = f"the type {hint.text} cannot be found ({hint.why}). Define it at the top level of a module, and import it at run time, not only under `TYPE_CHECKING`"
            raise (Unknown if hint.may_come else Unfit)(why)
        if isinstance(hint, (str, typing.ForwardRef)):
            text = hint if isinstance(hint, str) else hint.__forward_arg__
            return self._once(text, lambda: self._quoted(text))
        if hint is Any or hint is object or isinstance(hint, typing.TypeVar):
            return Undeclared()
        if hint is typing.Self and self._self is not None:
            return self.of(self._self)
        if is_union(hint):
            return self._union(hint)
        if get_origin(hint) is typing.Literal:
            values = get_args(hint)
            return Choice(values, [self._of(type(value)).to_plain(value) for value in values])
        kind = get_origin(hint) or hint
        if isinstance(kind, type):
            if kind in SCALAR_TYPES:
                return Scalar({kind})
            if kind in LEAVES:
                return LEAVES[kind]
            make = next((make for is_of, make in _MAKERS if is_of(kind)), None)
            if make is not None:
                return self._once(hint, partial(make, self, hint, kind))
        raise Unfit(f"the type {name_of(hint)} cannot be serialized as JSON. {_advice(kind)}")

    def _once(self, hint: Any, make: abc.Callable[[], Carrier]) -> Carrier:
        key = 0 if isinstance(hint, str) else id(get_origin(hint) or hint), repr(hint)
        known = self._named.get(key)
        if known is not None:
            self.found_circle |= isinstance(known, Later)
            return known
        later = self._named[key] = Later()
        later.carrier = self._named[key] = make()
        return later.carrier

    def _union(self, hint: Any) -> Carrier:
        parts = members(hint)
        bares = {bare(part) for part in parts}
        if bares <= _SCALARS_SET:
            return Scalar(bares)
        if len(parts) == 2 and NONE in bares and not any(map(_has_none, bares)):
            return Maybe(self.of(next(part for part in parts if bare(part) is not NONE)))
        return OneOf(hint, [self.of(part) for part in parts])

    # ---- by kind of class ----------------------------------------------------------------------------

    def of_items(self, hint: Any, kind: type) -> Carrier:
        made = MADE.get(kind, kind)
        taken = (list, tuple) if made is list else (abc.Set,) if issubclass(made, abc.Set) else (kind,)
        item = self.of(*(get_args(hint) or [Any]))
        return (SetItems if issubclass(made, abc.Set) else Items)(name_of(hint), taken, made, item)

    def of_tuple(self, hint: Any, kind: type) -> Carrier:
        parts = get_args(hint)
        if hint is tuple or parts[-1:] == (Ellipsis,):
            return Items(name_of(hint), (list, tuple), tuple, self.of(parts[0] if parts else Any))
        return Places(name_of(hint), (list, tuple), tuple, [self.of(part) for part in parts])

    def of_mapping(self, hint: Any, kind: type) -> Carrier:
        parts = get_args(hint)
        if issubclass(kind, collections.Counter):
            parts = (parts[0] if parts else Any, Any)
        made = kind if issubclass(kind, dict) and kind is not dict else None
        key, item = parts or (Any, Any)
        return Entries(name_of(hint), made, self.of(key), self.of(item))

    def _fields(self, hint: Any, names: abc.Collection[str]) -> dict[str, Carrier]:
        """Of these, if their types are declared."""
        found = {}
        outer, self._self = self._self, hint
        for name, type_ in types_of(hint).items():
            if name in names:
                try:
                    found[name] = self.of(type_)
                except Unfit as error:
                    raise error.within(f".{name}") from error.__cause__
        self._self = outer
        return found

    def of_named_tuple(self, hint: Any, kind: type) -> Carrier:
        names: tuple[str, ...] = kind._fields  # type: ignore[attr-defined]
        carriers = self._fields(hint, names)
        parts = [carriers.get(name) or Undeclared() for name in names]
        return Places(kind.__name__, (kind,), lambda items: kind(*items), parts)

    def of_typed_dict(self, hint: Any, kind: type) -> Carrier:
        required = set(kind.__required_keys__)  # type: ignore[attr-defined]
        for name, type_ in types_of(hint).items():  # Python does not see what stands in quoted annotations
            if get_origin(type_) in (typing.Required, typing.NotRequired):
                (required.add if get_origin(type_) is typing.Required else required.discard)(name)
        return Keyed(kind, self._fields(hint, kind.__annotations__), required)

    def of_record(self, hint: Any, kind: type) -> Carrier:
        if not attrs.has(kind):
            _check_init_vars(kind)
        rows = rows_of(kind)
        carriers = self._fields(hint, [name for name, _, _ in rows])
        return Record(kind, [Field(*row, carriers.get(row[0]) or Undeclared()) for row in rows])


def is_record(kind: Any) -> bool:
    """A dataclass or an attrs class."""
    return isinstance(kind, type) and (attrs.has(kind) or dataclasses.is_dataclass(kind))


def rows_of(kind: Any) -> list[tuple[str, str | None, bool]]:
    """Of a record: the name of each field, of the argument that makes it, if there is one, and whether it must be
    given."""
    if attrs.has(kind):
        return [(one.name, one.alias if one.init else None, one.default is attrs.NOTHING) for one in attrs.fields(kind)]
    return [(one.name, one.name if one.init else None, _is_required(one)) for one in dataclasses.fields(kind)]


def _has_none(kind: Any) -> bool:
    """It is an enumeration with a member that is carried as null."""
    return isinstance(kind, type) and issubclass(kind, enum.Enum) and None in [member.value for member in kind]


def _is_required(field: dataclasses.Field[Any]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING


def _check_init_vars(kind: Any) -> None:
    """What is given to the making and not kept."""
    kept = {field.name for field in dataclasses.fields(kind)}
    for name, field in kind.__dataclass_fields__.items():
        if name not in kept and isinstance(field.type, dataclasses.InitVar) and _is_required(field):
            raise Unfit(
                f"{kind.__name__} does not store its InitVar {name!r}, so it cannot be deserialized. Give the InitVar "
                "a default"
            )


MADE: Final[dict[Any, type]] = {
    list: list, abc.MutableSequence: list, abc.Sequence: list, abc.Collection: list, abc.Iterable: list,
    abc.MutableSet: set, abc.Set: frozenset,
}  # fmt: skip
"""What a value is made of that is declared as this."""
_MAKERS: Final[tuple[tuple[abc.Callable[[Any], bool], abc.Callable[[Any, Any, Any], Carrier]], ...]] = (
    (is_model, lambda _maker, _hint, kind: Model(kind)),
    (lambda kind: issubclass(kind, enum.Enum) and len(kind) > 0, lambda _maker, _hint, kind: Enumerated(kind)),
    (typing.is_typeddict, _Maker.of_typed_dict),
    (lambda kind: issubclass(kind, tuple) and hasattr(kind, "_fields"), _Maker.of_named_tuple),
    (lambda kind: is_record(kind) and not inspect.isabstract(kind), _Maker.of_record),
    (lambda kind: kind is tuple, _Maker.of_tuple),
    (lambda kind: kind in MADE or issubclass(kind, (collections.deque, set, frozenset)), _Maker.of_items),
    (lambda kind: issubclass(kind, abc.Mapping) and not issubclass(kind, collections.defaultdict), _Maker.of_mapping),
    (lambda kind: issubclass(kind, (str, int, float)) and not issubclass(kind, enum.Enum), lambda _maker, _hint, kind: Subclass(kind)),
)  # fmt: skip
"""(which classes, what makes their carrier), the first that fits."""

_SAY_NOTHING: Final = (typing.Final, typing.Required, typing.NotRequired, typing.ClassVar)
_SCALARS_SET: Final = frozenset(SCALAR_TYPES)
_TEXT: Final = frozenset({str})
_FLAT: Final[dict[tuple[Any, int], type]] = {
    (list, 1): list, (abc.Sequence, 1): list, (abc.Iterable, 1): list, (abc.Collection, 1): list,
    (dict, 2): dict, (abc.Mapping, 2): dict,
}  # fmt: skip
"""(what is declared, number of its arguments) -> what is carried as it is."""


def _advice(kind: Any) -> str:
    if isinstance(kind, type):
        for known, instead in _INSTEAD:
            if issubclass(kind, known):
                return instead
        if issubclass(kind, enum.Enum) or inspect.isabstract(kind) or hasattr(kind, "model_dump"):
            return "It is a base class. Declare the possible concrete classes instead, as in `A | B`"
    return _ADVICE


_ADVICE: Final = "Use a dataclass or a built-in type, or send an ID and load the object inside the task"
_INSTEAD: Final[tuple[tuple[Any, str], ...]] = (
    (datetime.tzinfo, "Send the time zone's name as a `str` instead"),
    (collections.defaultdict, "Declare it as `dict` instead"),
    (abc.Iterator, "Declare it as `list` instead"),
    (abc.Callable, "Send the function's name instead"),
)
"""(class, what to write)"""
