"""Unions: a value goes as its member carries it, and with the member's name where
the reader would take it for another's.

The reader tries the members in the order of the declaration, and the first that fits has it. So who sends reads it back
as the other side will. If something else came of it (``UUID | str`` and a text that looks like a UUID, two classes with
the same fields), the value is sent in an object of one entry whose key names the member: ``{"tq:str": "0192..."}``.
Workers of the first release do not know such names, so what they read rightly has none: lists and tuples pass for each
other, as do equal numbers.

A type that holds itself is read again on each level, by each member: in 2**depth steps. So there a union remembers what
it has made of each part while one value is carried.
"""

from __future__ import annotations

import enum
import threading
import types
import typing
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import contextmanager
from typing import Any, Final, get_args, get_origin

from tq.app.serialization.converters import MARK, Carrier
from tq.app.serialization.error_text import name_of, shown
from tq.app.serialization.json_values import Unfit, guarded
from tq.app.serialization.roundtrip import difference

WHYS_CHARS_MAX: Final = 400


def is_union(hint: Any) -> bool:
    return get_origin(hint) in (typing.Union, types.UnionType)


def members(union: Any) -> tuple[Any, ...]:
    return get_args(union)


class Maybe(Carrier):
    """One type, or None."""

    def __init__(self, carrier: Carrier) -> None:
        self._carrier = carrier
        self.classes = carrier.classes | {type(None)}

    def to_plain(self, value: Any) -> Any:
        return None if value is None else self._carrier.to_plain(value)

    def from_plain(self, plain: Any) -> Any:
        return None if plain is None else self._carrier.from_plain(plain)


class OneOf(Carrier):
    """Of any other union."""

    reads_back = True

    def __init__(self, union: Any, carriers: Sequence[Carrier]) -> None:
        self._union = name_of(union)
        self._rows: dict[str, Carrier] = {}
        for part, carrier in zip(members(union), carriers, strict=True):
            name = name_of(part)
            alike = sum(other.partition("#")[0] == name for other in self._rows)
            self._rows[f"{name}#{alike + 1}" if alike else name] = carrier

    def to_plain(self, value: Any) -> Any:
        return self._once(self._write, value)

    def _write(self, value: Any) -> Any:
        alike = changed = None
        whys = []
        for name, carrier in self._rows.items():
            try:
                plain = guarded(carrier.to_plain, value)
                back = guarded(carrier.from_plain, plain)
            except Unfit as error:
                whys.append(error.fault)
                continue
            fault = difference(value, back)
            if fault is not None:
                changed = changed or fault
            elif back.__class__ is value.__class__:
                return self._named(name, plain, back)
            elif alike is None:  # a tuple for a list: unless another member has tuples
                alike = self._named(name, plain, back)
        if alike is not None:
            return alike
        fault = changed or max(whys, key=lambda why: len(why.place))
        if changed is None and not fault.place:
            raise Unfit(f"{shown(value)} does not match {self._union}")
        raise Unfit(fault.why, fault.place)

    def _named(self, name: str, plain: Any, back: Any) -> Any:
        """As it is if the reader will have ``back`` of it, else with the member's name."""
        try:
            return plain if _passes(back, self.from_plain(plain)) else {MARK + name: plain}
        except Unfit:
            return {MARK + name: plain}

    def from_plain(self, plain: Any) -> Any:
        return self._once(self._read, plain)

    def _once(self, way: Callable[[Any], Any], thing: Any) -> Any:
        known = getattr(_known, "rows", None)
        if known is None:
            return way(thing)
        key = way.__name__, id(self), id(thing)
        if key not in known:
            try:
                known[key] = way(thing), None, thing  # which keeps its id by that
            except Unfit as error:
                known[key] = None, error.fault, thing
        found, fault, _ = known[key]
        if fault is not None:
            raise Unfit(fault.why, fault.place)
        return found

    def _read(self, plain: Any) -> Any:
        if plain.__class__ is dict and len(plain) == 1:
            [(key, inner)] = plain.items()
            carrier = self._rows.get(key[len(MARK) :]) if key.startswith(MARK) else None
            if carrier is not None:
                return carrier.from_plain(inner)
        whys = []
        for carrier in self._rows.values():
            try:
                return guarded(carrier.from_plain, plain)
            except Unfit as error:
                whys.append(str(error))
        raise Unfit(f"{shown(plain)} does not match {self._union}: {'; '.join(whys)[:WHYS_CHARS_MAX]}")


_known = threading.local()


@contextmanager
def remembering() -> Iterator[None]:
    """While one value is carried, of a type that holds itself."""
    _known.rows = {}
    try:
        yield
    finally:
        _known.rows = None


def _passes(value: Any, read: Any) -> bool:
    """``read`` may stand for it. Texts and sets are told apart by class, too."""
    is_strict = isinstance(value, Set) or (isinstance(value, str) and isinstance(read, enum.Enum))
    return difference(value, read) is None and (read.__class__ is value.__class__ or not is_strict)
