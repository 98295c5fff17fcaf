"""Detects that a stored enum value now means another member, as after an insertion among ``auto()`` values.

JSON has only a member's value. A *checksum* of each member's name and value therefore follows the JSON, written as
spaces and tabs. Like the mark of ``dropped_fields.py``, whitespace reaches every reader, changes no identity, and is
ignored by other parsers and earlier releases.

A value is rejected if its checksum matches a name that now has another value. If it matches no name, the member was
renamed, which is harmless.
"""

import enum
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final
from zlib import crc32

from tq.serialization.json_values import SCALARS, ConversionError
from tq.serialization.layouts import CLASSES_MAX, LEAVES
from tq.serialization.nested_values import children_of

BITS: Final = 32
_END: Final = b" "  # A final tab is the mark of a model.
_TO_WHITESPACE: Final = bytes.maketrans(b"01", b" \t")
_TO_DIGITS: Final = bytes.maketrans(b" \t", b"01")
_CHECKSUM: Final = re.compile(b"[01]{%d}" % BITS)
_IS_WRITTEN: Final = ContextVar("tq_writes_enum_names", default=True)


def omitting_checksums() -> AbstractContextManager[object]:
    """Write no checksums in the block, whose output is hashed."""
    return _IS_WRITTEN.set(False)


def list_checksums(value: Any) -> list[int]:
    """Return the checksums of all members in a value, or none if each value spells its member's name.

    A member without its own checksum could match that of another enum's member.
    """
    members = list(_find_members(value))
    if all(str(member.value).lower() == member.name.lower() for member in members):
        return []
    return sorted({_checksum(member.name, member.value) for member in members})


def write_checksums(value: Any) -> bytes:
    """Return the whitespace that follows a value's JSON."""
    checksums = list_checksums(value) if _IS_WRITTEN.get() else ()
    digits = "".join(f"{checksum:0{BITS}b}" for checksum in checksums).encode()
    return digits and digits.translate(_TO_WHITESPACE) + _END


def read_checksums(data: bytes) -> set[int]:
    whitespace = data[len(data.rstrip(b" \t")) :]
    return {int(digits, 2) for digits in _CHECKSUM.findall(whitespace.translate(_TO_DIGITS))}


def without_checksums(data: bytes) -> bytes:
    """Return JSON as release 0.15.0 has written it."""
    text = data.rstrip(b" \t")
    return text + data[len(text) :].rpartition(_END)[2]


def check_members(value: Any, checksums: Collection[int]) -> None:
    """Raise ``ConversionError`` if a member in a decoded value was stored under a name that now has another value."""
    for member in _find_members(value) if checksums else ():
        cls = type(member)
        stored = [name for name in cls.__members__ if _checksum(name, member.value) in checksums]
        if stored and all(cls[name] is not member for name in stored):
            raise ConversionError(
                f"was stored as {cls.__name__}.{stored[0]}, but its value {member.value!r} now means "
                f"{cls.__name__}.{member.name}. Give each member its former value, and add new members at the end"
            )


@lru_cache(maxsize=CLASSES_MAX)
def model_has_enum(cls: Any) -> bool:
    """Return whether a Pydantic model declares an enum, at any depth."""
    if not getattr(cls, "__pydantic_complete__", False):
        return True
    parts, seen = [cls.__pydantic_core_schema__], set()
    for part in parts:
        if isinstance(part, enum.Enum):
            return True
        if isinstance(part, dict | list | tuple) and id(part) not in seen:
            seen.add(id(part))
            parts += part.values() if isinstance(part, dict) else part
    return False


def _checksum(name: str, value: Any) -> int:
    return crc32(f"{name}={value!a}".encode())


def _find_members(root: Any) -> Iterator[Any]:
    """Yield each distinct member with a scalar value. A combination of flags counts as its single flags."""
    parts, seen = [root], set()
    for part in parts:
        cls = part.__class__
        if cls in SCALARS or id(part) in seen:
            continue
        seen.add(id(part))
        if issubclass(cls, enum.Enum):
            members = list(part) if issubclass(cls, enum.Flag) else [part]
            yield from (each for each in members if type(each.name) is str and type(each.value) in (int, float, str))
        elif cls not in LEAVES:
            parts += children_of(part)
            if isinstance(part, Mapping):
                parts += part
