"""Checks whether an untyped value survives JSON unchanged, and locates the part that does not.

JSON encoders accept more than they preserve. A tuple comes back as a list, an integer key as a string, an enum member
as its value, and NaN is not valid JSON at all. This module accepts only values that come back equal.

For speed, a container of scalars is checked by the set of its items' classes, and a location is built only after a
problem has been found.
"""

import enum
import json
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple, Self

from tq.errors import RemoteError
from tq.serialization.error_text import class_name, format_location, short_repr
from tq.serialization.library_advice import MISSING_VALUE_ADVICE, library_advice
from tq.serialization.lossy_containers import find_loss
from tq.serialization.numpy_scalars import from_numpy

DEPTH_MAX: Final = 100
SCALARS: Final[frozenset[type]] = frozenset({str, int, bool, type(None)})
"""The classes whose values are always valid JSON. ``float`` is missing because it can be NaN or infinite."""
CONTAINERS: Final[frozenset[type]] = frozenset({list, dict})
"""The classes of the parsed JSON values that contain others."""


class Problem(NamedTuple):
    """The reason why a value cannot be converted, and its location within the argument or result, such as ``[3].x``."""

    location: str
    reason: str


class ConversionError(Exception):
    """A value does not match its type hint or cannot be serialized."""

    def __init__(self, reason: str, location: str = "") -> None:
        super().__init__(reason)
        self.problem = Problem(location, reason)

    def __str__(self) -> str:
        return f"{self.problem.location}: {self.problem.reason}" if self.problem.location else self.problem.reason

    def prepend_location(self, location: str) -> Self:
        """Make the location relative to the enclosing container, and return this error."""
        self.problem = Problem(location + self.problem.location, self.problem.reason)
        return self


def make_fast_encode(encoder: json.JSONEncoder) -> Callable[[Any], str]:
    """Return an equivalent of ``encoder.encode`` that reuses one C encoder.

    ``encoder.encode`` builds a new one for each value, which takes longer than encoding most values.
    """
    make_encoder = getattr(json.encoder, "c_make_encoder", None)
    if make_encoder is None:  # This interpreter has no C encoder.
        return encoder.encode
    encode_string = json.encoder.encode_basestring
    # The first None turns off the check for circular references, and the second turns off indentation.
    iterate = make_encoder(
        None, encoder.default, encode_string, None, ":", ",", encoder.sort_keys, encoder.skipkeys, encoder.allow_nan
    )
    join = "".join
    # The encoder returns the text in pieces. 0 is the initial indentation level.
    return lambda json_value: join(iterate(json_value, 0))


def call_converter(convert: Callable[[Any], Any], value: Any) -> Any:
    """Call ``convert(value)``, and turn any exception from a user's class into a ``ConversionError``."""
    try:
        return convert(value)
    except ConversionError, RecursionError:
        raise
    except Exception as error:
        raise ConversionError(f"{type(error).__name__}: {error}") from error


def find_problem(value: Any, depth: int = 0) -> Problem | None:
    """Return the first part of ``value`` that JSON would not preserve, or None."""
    cls = value.__class__
    if cls in SCALARS:
        return None
    if cls is float:
        return None if math.isfinite(value) else Problem("", f"JSON cannot represent {value!r}. {MISSING_VALUE_ADVICE}")
    if depth > DEPTH_MAX:
        return Problem("", f"the value is nested deeper than {DEPTH_MAX} levels, or contains itself")
    # Here and below, a subclass is accepted because it comes back as an equal instance of its base class.
    if isinstance(value, (list, dict, frozendict)):
        if cls is not list and cls is not dict and (loss := find_loss(value)):
            return Problem("", loss)
        return _find_problem_in_list(value, depth) if isinstance(value, list) else _find_problem_in_dict(value, depth)
    if isinstance(value, (str, int)) and not isinstance(value, enum.Enum):
        return None
    if isinstance(value, float):
        return find_problem(float(value))
    if (builtin := from_numpy(value)) is not value:
        name = type(builtin).__name__
        return Problem("", f"a NumPy {cls.__name__} needs a type hint. Declare it as `{name}`, or call its `.item()`")
    return Problem("", f"a value of type {class_name(cls)} cannot be serialized as JSON. {_advice_for_value(value)}")


def _find_problem_in_list(items: list[Any], depth: int) -> Problem | None:
    if SCALARS.issuperset(map(type, items)):
        return None
    for index, item in enumerate(items):
        problem = find_problem(item, depth + 1)
        if problem is not None:
            return Problem(f"[{index}]{problem.location}", problem.reason)
    return None


def _find_problem_in_dict(entries: Mapping[Any, Any], depth: int) -> Problem | None:
    for key in entries:
        if key.__class__ is not str:
            return Problem(
                "",
                f"the dict key {short_repr(key)} is not a string. Declare the key type in the type hint, as in "
                f"`dict[{key.__class__.__name__}, ...]`",
            )
    if SCALARS.issuperset(map(type, entries.values())):
        return None
    for key, item in entries.items():
        problem = find_problem(item, depth + 1)
        if problem is not None:
            return Problem(f"{format_location(key)}{problem.location}", problem.reason)
    return None


def _advice_for_value(value: object) -> str:
    if advice := library_advice(value.__class__):
        return advice
    match value:
        case set() | frozenset():
            return "Add a `set` type hint, or convert it to a list"
        case tuple():
            return "Add a `tuple` type hint, or convert it to a list"
        case RemoteError():
            return "Add it to the type hint, as in `list[str | RemoteError]`"
        case bytes() | bytearray() | memoryview():
            return "Add a `bytes` type hint, or use a custom codec"
        case Mapping():
            return "Convert it to a dict, or use a custom codec"
        case _ if hasattr(value.__class__, "keys"):  # A database row.
            return "Convert it to a dict with `dict()`, or use a custom codec"
        # Flags and Pydantic models are iterable too.
        case Iterable() if not isinstance(value, enum.Enum) and not hasattr(value, "model_dump"):
            return "Convert it to a list, or use a custom codec"
        case _:
            return (
                "If it is a datetime, an enum, a dataclass or similar, add a type hint for it. "
                "Otherwise use plain data, such as its `str()`, a dict or a database record's ID"
            )


_encode_canonical: Final = make_fast_encode(json.JSONEncoder(sort_keys=True, ensure_ascii=False, separators=(",", ":")))


def dump_canonical_json(value: Any) -> bytes:
    """Serialize a JSON value compactly and with sorted keys, so that equal values give equal bytes."""
    return _encode_canonical(value).encode()
