"""Lets a ``Decimal`` argument be read from the digits of a JSON number, as in a payload that was written manually.

tq itself writes a ``Decimal`` as a string. Numbers are accepted only in a second try, after an argument has failed to
convert, so that no stored value changes its meaning and other payloads cost nothing.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

Digits = dict[int, tuple[float, str]]
"""Each parsed float and its text, by its ``id``. Holding the float keeps that unique."""

DIGITS: Final[ContextVar[Digits | None]] = ContextVar("tq_digits", default=None)


def parse_with_digits(data: bytes) -> tuple[Any, Digits]:
    """Parse valid JSON. Its floats are ordinary ones, so that other converters are unaffected."""
    digits: Digits = {}

    def parse_float(text: str) -> float:
        number = float(text)
        digits[id(number)] = number, text
        return number

    return json.loads(data, parse_float=parse_float), digits


@contextmanager
def using_digits(digits: Digits | None) -> Iterator[None]:
    """Accept the numbers of one document for ``Decimal``, or no numbers for None."""
    with DIGITS.set(digits):
        yield


def find_digits(data: Any) -> str | None:
    """Return the text of a JSON number, or None if ``data`` is another value or numbers are not accepted."""
    if (digits := DIGITS.get()) is None:
        return None
    if data.__class__ is int:
        return str(data)
    return digits[id(data)][1] if id(data) in digits else None
