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

from tq.app.serialization.converters import TAG_PREFIX, Converter
from tq.app.serialization.error_text import short_repr, type_name
from tq.app.serialization.json_values import ConversionError, call_converter
from tq.app.serialization.roundtrip import find_difference

REASONS_CHARS_MAX: Final = 400


def is_union(hint: Any) -> bool:
    return get_origin(hint) in (typing.Union, types.UnionType)


def union_members(union: Any) -> tuple[Any, ...]:
    return get_args(union)


class OptionalConverter(Converter):
    """One type, or None."""

    def __init__(self, carrier: Converter) -> None:
        self._inner = carrier
        self.passthrough_types = carrier.passthrough_types | {type(None)}

    def to_json(self, value: Any) -> Any:
        return None if value is None else self._inner.to_json(value)

    def from_json(self, plain: Any) -> Any:
        return None if plain is None else self._inner.from_json(plain)


class UnionConverter(Converter):
    """Of any other union."""

    verifies_round_trip = True

    def __init__(self, union: Any, carriers: Sequence[Converter]) -> None:
        self._union_name = type_name(union)
        self._members: dict[str, Converter] = {}
        for part, carrier in zip(union_members(union), carriers, strict=True):
            name = type_name(part)
            alike = sum(other.partition("#")[0] == name for other in self._members)
            self._members[f"{name}#{alike + 1}" if alike else name] = carrier

    def to_json(self, value: Any) -> Any:
        return self._convert_memoized(self._write, value)

    def _write(self, value: Any) -> Any:
        alike = changed = None
        whys = []
        for name, carrier in self._members.items():
            try:
                plain = call_converter(carrier.to_json, value)
                back = call_converter(carrier.from_json, plain)
            except ConversionError as error:
                whys.append(error.problem)
                continue
            fault = find_difference(value, back)
            if fault is not None:
                changed = changed or fault
            elif back.__class__ is value.__class__:
                return self._tag_if_ambiguous(name, plain, back)
            elif alike is None:  # a tuple for a list: unless another member has tuples
                alike = self._tag_if_ambiguous(name, plain, back)
        if alike is not None:
            return alike
        fault = changed or max(whys, key=lambda why: len(why.location))
        if changed is None and not fault.location:
            raise ConversionError(f"{short_repr(value)} does not match {self._union_name}")
        raise ConversionError(fault.reason, fault.location)

    def _tag_if_ambiguous(self, name: str, plain: Any, back: Any) -> Any:
        """As it is if the reader will have ``back`` of it, else with the member's name."""
        try:
            return plain if _is_equivalent(back, self.from_json(plain)) else {TAG_PREFIX + name: plain}
        except ConversionError:
            return {TAG_PREFIX + name: plain}

    def from_json(self, plain: Any) -> Any:
        return self._convert_memoized(self._read, plain)

    def _convert_memoized(self, way: Callable[[Any], Any], thing: Any) -> Any:
        known = getattr(_memo, "rows", None)
        if known is None:
            return way(thing)
        key = way.__name__, id(self), id(thing)
        if key not in known:
            try:
                known[key] = way(thing), None, thing  # which keeps its id by that
            except ConversionError as error:
                known[key] = None, error.problem, thing
        found, fault, _ = known[key]
        if fault is not None:
            raise ConversionError(fault.reason, fault.location)
        return found

    def _read(self, plain: Any) -> Any:
        if plain.__class__ is dict and len(plain) == 1:
            [(key, inner)] = plain.items()
            carrier = self._members.get(key[len(TAG_PREFIX) :]) if key.startswith(TAG_PREFIX) else None
            if carrier is not None:
                return carrier.from_json(inner)
        whys = []
        for carrier in self._members.values():
            try:
                return call_converter(carrier.from_json, plain)
            except ConversionError as error:
                whys.append(str(error))
        raise ConversionError(
            f"{short_repr(plain)} does not match {self._union_name}: {'; '.join(whys)[:REASONS_CHARS_MAX]}"
        )


_memo = threading.local()


@contextmanager
def memoize_conversions() -> Iterator[None]:
    """While one value is carried, of a type that holds itself."""
    _memo.rows = {}
    try:
        yield
    finally:
        _memo.rows = None


def _is_equivalent(value: Any, read: Any) -> bool:
    """``read`` may stand for it. Texts and sets are told apart by class, too."""
    is_strict = isinstance(value, Set) or (isinstance(value, str) and isinstance(read, enum.Enum))
    return find_difference(value, read) is None and (read.__class__ is value.__class__ or not is_strict)
