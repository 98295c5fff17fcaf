"""Converters for union types, which tag a value with its member type only when it would be ambiguous.

The reader tries the members in declaration order and uses the first that matches. The writer therefore reads each value
back the same way. If that gives a different value, the writer wraps it in an object whose only key names the member,
such as ``{"tq:str": "0192..."}``. This happens with ``UUID | str`` and a string that looks like a UUID, or with two
classes that have the same fields.

Workers of release 0.1.0 do not understand tags, so values that they read correctly stay untagged. Lists and tuples
count as equivalent, and so do equal numbers. ``union_tags`` has the stricter rule by which values are written.

With a recursive type, each member would convert every level again, which takes ``2 ** depth`` steps. Unions in such a
type therefore memoize their results while one value is converted.
"""

import enum
import threading
import types
import typing
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from itertools import takewhile
from typing import Any, Final, get_args, get_origin

from tq.serialization.converters import ClassConverter, Converter
from tq.serialization.error_text import class_name, short_repr, type_name
from tq.serialization.json_values import ConversionError, Problem, call_converter
from tq.serialization.number_digits import DIGITS, using_digits
from tq.serialization.tags import TAG_PREFIX, tagged_member
from tq.serialization.unchanged import find_change

REASONS_CHARS_MAX: Final = 400


def is_union(hint: Any) -> bool:
    return get_origin(hint) in (typing.Union, types.UnionType)


def union_members(union: Any) -> tuple[Any, ...]:
    return get_args(union)


def name_members(members: Iterable[Any]) -> dict[str, Any]:
    """Return a union's members by their type names, which are their tags. Repeated names are numbered."""
    named: dict[str, Any] = {}
    for member in members:
        name = type_name(member)
        namesakes = sum(other.partition("#")[0] == name for other in named)
        named[f"{name}#{namesakes + 1}" if namesakes else name] = member
    return named


class OptionalConverter(Converter):
    """The converter for ``T | None``."""

    def __init__(self, converter: Converter) -> None:
        self._inner = converter
        # Values of these classes need no conversion or check, so callers can skip the converter for them.
        self.passthrough_types = converter.passthrough_types | {type(None)}
        self.family, self.has_user_class = converter.family, converter.has_user_class

    def to_json(self, value: Any) -> Any:
        return None if value is None else self._inner.to_json(value)

    def coerce(self, value: Any) -> Any:
        return None if value is None else self._inner.coerce(value)

    def from_json(self, data: Any) -> Any:
        return None if data is None else self._inner.from_json(data)

    def are_plain(self, values: Collection[Any], is_parsed: bool) -> bool:
        return self._inner.are_plain([value for value in values if value is not None], is_parsed)

    def to_exact_json(self, values: list[Any]) -> list[Any] | None:
        present = [value for value in values if value is not None]
        converted = self._inner.to_exact_json(present)
        if converted is None or converted is present:
            return None if converted is None else values
        if None in converted:  # It would read back as None.
            return None
        remaining = iter(converted)
        return [None if value is None else next(remaining) for value in values]


class UnionConverter(Converter):
    """The converter for any union that is neither a simple optional nor made only of scalars."""

    verifies_round_trip = True

    def __init__(self, union: Any, members: Mapping[str, Converter]) -> None:
        """``members`` has each member's converter under the name from ``name_members``."""
        self._union_name = type_name(union)
        self._members = members
        self.has_user_class = any(member.has_user_class for member in members.values())

    def to_json(self, value: Any) -> Any:
        return self._convert_memoized(self._write, value)

    def coerce(self, value: Any) -> Any:
        """Coerce a value that fits no member, unless the members would coerce it to different values."""
        return self._convert_memoized(self._coerce, value)

    def _coerce(self, value: Any) -> Any:
        if self._accepts(value):
            return value
        coerced = [converter.coerce(value) for converter in self._members.values()]
        accepted = [each for each in coerced if each is not value and self._accepts(each)]
        is_unambiguous = accepted and all(_is_equivalent(accepted[0], other) for other in accepted[1:])
        return accepted[0] if is_unambiguous else value

    def _accepts(self, value: Any) -> bool:
        try:
            self.to_json(value)
        except ConversionError:
            return False
        return True

    def _write(self, value: Any) -> Any:
        """Serialize a value by trying each type in the union, and checking that the data reads back unchanged.

        The first type that preserves both the value and its class is used. If there is none, the first type that gives
        an equivalent value is used.

        If no type fits, raise ``ConversionError``. The error describes the first way in which a type changed the value,
        or else the failure that occurred deepest inside the value.
        """
        equivalent_data = first_difference = None
        problems = []
        for name, converter in self._members.items():
            if isinstance(converter, ClassConverter) and not isinstance(value, converter.cls):
                continue  # The converter's error would only take long to format.
            try:
                data, restored, problem = call_converter(converter.round_trip, value)
            except ConversionError as error:
                problems.append(error.problem)
                continue
            if problem is not None:
                first_difference = first_difference or problem
            elif restored.__class__ is value.__class__:
                return self._tag_if_ambiguous(name, data, restored)
            elif equivalent_data is None:  # For example, a tuple for a list member. A later member may match exactly.
                equivalent_data = self._tag_if_ambiguous(name, data, restored)
        if equivalent_data is not None:
            return equivalent_data
        problem = first_difference or max(
            problems, key=lambda candidate: len(candidate.location), default=Problem("", "")
        )
        # A problem's location is its path inside the value. An empty path means that every type rejected the value as a
        # whole.
        if first_difference is None and not problem.location:
            name = class_name(value.__class__)
            origin = "" if name == value.__class__.__name__ else f", because its class is {name}"
            raise ConversionError(f"{short_repr(value)} does not match {self._union_name}{origin}")
        raise ConversionError(problem.reason, problem.location)

    def _tag_if_ambiguous(self, name: str, data: Any, restored: Any) -> Any:
        """Return ``data``, wrapped as ``{"tq:<name>": data}`` if it would otherwise deserialize to the wrong value.

        Untagged data is deserialized as the first type in the union that accepts it, which may not be the type ``name``
        that produced it. ``restored`` is the value that deserialization should give.
        """
        earlier = takewhile(lambda other: other != name, self._members)
        if tagged_member(data) is None and not any(self._members[other].can_read(data) for other in earlier):
            return data
        try:
            return data if _is_equivalent(restored, self.from_json(data)) else {TAG_PREFIX + name: data}
        except ConversionError:
            return {TAG_PREFIX + name: data}

    def from_json(self, data: Any) -> Any:
        return self._convert_memoized(self._read if DIGITS.get() is None else self._read_with_digits, data)

    def _read_with_digits(self, data: Any) -> Any:
        """Read a number as a ``Decimal`` only if no member accepts the value otherwise, as in ``Decimal | int``."""
        with suppress(ConversionError), using_digits(None):
            return self.from_json(data)
        return self._read(data)

    def _convert_memoized(self, convert: Callable[[Any], Any], value: Any) -> Any:
        """Call ``convert(value)``, or reuse the result or error of an earlier call for the same object.

        There is a cache only inside ``memoize_conversions``.
        """
        memo = getattr(_memo, "outcomes", None)
        if memo is None:
            return convert(value)
        key = convert.__name__, id(self), id(value)
        if key not in memo:  # Each entry is (result, problem, value).
            try:
                memo[key] = convert(value), None, value  # Holding the value keeps its `id` unique.
            except ConversionError as error:
                memo[key] = None, error.problem, value
        result, problem, _ = memo[key]
        if problem is not None:
            raise ConversionError(problem.reason, problem.location)
        return result

    def _read(self, data: Any) -> Any:
        """Deserialize a value with the member that its tag names, or else with the first member that accepts it."""
        if data.__class__ is dict and len(data) == 1:
            [(key, tagged_data)] = data.items()
            converter = self._members.get(key[len(TAG_PREFIX) :]) if key.startswith(TAG_PREFIX) else None
            if converter is not None:
                return converter.from_json(tagged_data)
        reasons = []
        for converter in self._members.values():
            try:
                return call_converter(converter.from_json, data)
            except ConversionError as error:
                reasons.append(str(error))
        raise ConversionError(
            f"{short_repr(data)} does not match {self._union_name}: {'; '.join(reasons)[:REASONS_CHARS_MAX]}"
        )


_memo = threading.local()


@contextmanager
def memoize_conversions() -> Iterator[None]:
    """Memoize this thread's union conversions while one value of a recursive type is converted."""
    _memo.outcomes = {}
    try:
        yield
    finally:
        _memo.outcomes = None


def _is_equivalent(value: Any, candidate: Any) -> bool:
    """Return whether ``candidate``, the result of a round trip of ``value``, is close enough to it.

    Their contents must be equal, but their classes may usually differ, as a tuple and a list do. There are two
    exceptions: a set must keep its class, and a string must not become an enum member.
    """
    is_strict = isinstance(value, Set) or (isinstance(value, str) and isinstance(candidate, enum.Enum))
    return find_change(value, candidate) is None and (candidate.__class__ is value.__class__ or not is_strict)
