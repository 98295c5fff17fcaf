"""Keeps the digits of a request's JSON numbers, because a task may read one as a ``Decimal``."""

import json
import math
from decimal import Decimal, InvalidOperation
from typing import Any

import attrs


@attrs.frozen(repr=False)
class ExactNumber:
    """A number whose digits a float would change, such as ``19.90``."""

    text: str

    def __repr__(self) -> str:
        return self.text


def parse_fraction(text: str) -> float | ExactNumber:
    number = float(text)
    if repr(number) == text or not math.isfinite(number):
        return number
    try:
        return number if Decimal(text).as_tuple() == Decimal(repr(number)).as_tuple() else ExactNumber(text)
    except InvalidOperation:  # The exponent is too large.
        return number


def dump(value: Any, *, ensure_ascii: bool) -> str:
    """Return compact JSON. Raises ValueError for infinity, and RecursionError."""
    encode = json.JSONEncoder(ensure_ascii=ensure_ascii, separators=(",", ":"), allow_nan=False).encode

    def write(part: Any) -> str:
        if isinstance(part, dict):
            return "{" + ",".join([f"{encode(key)}:{write(item)}" for key, item in part.items()]) + "}"
        if isinstance(part, list):
            return "[" + ",".join([write(item) for item in part]) + "]"
        return part.text if isinstance(part, ExactNumber) else encode(part)

    try:
        return encode(value)
    except TypeError:  # The fast encoder cannot write an `ExactNumber`.
        return write(value)
