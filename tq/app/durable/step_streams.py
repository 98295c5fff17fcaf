"""Keeps a step's later tries from receiving only the rest of a file or iterator, which cannot be copied."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from inspect import GEN_CREATED, getgeneratorstate
from operator import length_hint
from types import GeneratorType
from typing import Any, Final

from tq.verdicts import Fatal

_CSV_MODULES: Final = ("csv", "_csv")
_SEEK_END: Final = 2


class ConsumedIterator(Fatal):
    """A step cannot be tried again, because its failed try may have read from an iterator."""


class Streams:
    """The readable files and the standard iterators among a call's arguments, with their positions at the call.

    Other iterators are left alone, because a cursor or a counter is meant to be shared.
    """

    def __init__(self, values: Iterable[Any]) -> None:
        self._files: list[tuple[Any, int]] = []
        self._iterators: list[tuple[Any, int | None]] = []
        for value in values:
            cls = type(value)  # `isinstance` would evaluate a lazy proxy.
            if cls.__module__ in ("builtins", *_CSV_MODULES) and issubclass(cls, Iterator):
                self._iterators.append((value, _position(value)))
            elif all(hasattr(cls, name) for name in ("readable", "seekable", "seek", "tell")):
                with suppress(OSError, ValueError):  # It is closed, or the caller is iterating over its lines.
                    if value.readable() is True and value.seekable() is True and _is_input(value):
                        self._files.append((value, value.tell()))

    def rewind(self) -> None:
        """Prepare for another try, or raise ``Fatal`` if it would miss data."""
        if any(start is None or start != _position(iterator) for iterator, start in self._iterators):
            raise ConsumedIterator(
                "cannot try the step again, because the failed try may have read from an iterator among its "
                "arguments. Pass a list, or create the iterator inside the step."
            )
        for file, position in self._files:
            with suppress(ValueError):  # A try has closed it, so the next one fails if it reads.
                file.seek(position)


def _is_input(file: Any) -> bool:
    """Return whether a readable file is meant to be read. Rewinding an output could overwrite another step's data."""
    if not getattr(file, "writable", bool)():
        return True
    position = file.tell()
    if file.seek(0, _SEEK_END) == position:
        return False
    file.seek(position)
    return True


def _position(iterator: Any) -> int | None:
    """Return a number that changes when the iterator is read, or None if it does not show that."""
    if type(iterator) is GeneratorType:
        return 0 if getgeneratorstate(iterator) == GEN_CREATED else None
    if type(iterator).__module__ in _CSV_MODULES:
        return int(iterator.line_num)
    return None if (remaining := length_hint(iterator, -1)) < 0 else remaining
