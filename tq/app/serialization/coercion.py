"""Lossless conversion of values to their declared types, such as ``0`` to ``Decimal(0)``.

A value is coerced only after it has been rejected as it is, and ``JsonCodec`` itself never coerces. Step keys and the
output of custom codecs can depend on a rejection: a step hashes its arguments without their type hints if they do not
match, and a codec may fall back to another format. Coercing any earlier would change the keys in stored histories.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar

from tq.app.serialization.codecs import Codec, ConverterCache, Hints
from tq.app.serialization.converters import Converter, UntypedConverter
from tq.app.serialization.json_values import ConversionError, call_converter
from tq.app.serialization.library_values import coerce_dict
from tq.errors import InvalidRequest

T = TypeVar("T")
_CONVERTERS: Final = ConverterCache()


def encode_coercing(codec: Codec, value: Any, hint: Any) -> tuple[str, bytes]:
    """Serialize a value like ``codec.encode``, and coerce it if the codec rejects it."""
    return call_coercing(codec.encode, value, hint)[1]


def call_coercing(function: Callable[[Any, Any], T], value: Any, hint: Any) -> tuple[Any, T]:
    """Call ``function(value, hint)``, and again with the coerced value if it raises ``InvalidRequest``.

    Returns the value that the function accepted, and the function's result.
    """
    try:
        return value, function(value, hint)
    except InvalidRequest:
        coerced = coerce(value, hint)
        if coerced is value:
            raise
    return coerced, function(coerced, hint)


def coerce(value: Any, hint: Any) -> Any:
    """Return a coerced copy of a value or of a call's arguments, or the same object if nothing can be coerced."""
    if hint.__class__ is Hints:
        return coerce_dict(value, value, (coerce(item, hint.get(name, Any)) for name, item in value.items()))
    try:
        return call_converter(_converter_for(hint).coerce, value)
    except (ConversionError, RecursionError):  # The caller reports why the original value was rejected.
        return value


def has_user_class(hint: Any) -> bool:
    """Return whether a type, or one of a function's parameter types, contains a class such as a dataclass or enum."""
    return any(map(has_user_class, hint.values())) if hint.__class__ is Hints else _converter_for(hint).has_user_class


def _converter_for(hint: Any) -> Converter:
    try:
        return _CONVERTERS.get(hint)
    except ConversionError:  # Steps and custom codecs allow types that have no JSON form.
        return UntypedConverter()
