"""Lossless conversion of values to their declared types, such as ``0`` to ``Decimal(0)``.

A value is coerced only after it has been rejected as it is, and ``JsonCodec`` itself never coerces. Step keys and the
output of custom codecs can depend on a rejection: a step hashes its arguments without their type hints if they do not
match, and a codec may fall back to another format. Coercing any earlier would change the keys in stored histories.

For the same reason, ``equal_values`` applies only after the coerced value has been rejected too.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from tq.errors import InvalidRequest
from tq.serialization.codecs import Codec, ConverterCache, Hints
from tq.serialization.converters import Converter, UntypedConverter
from tq.serialization.equal_values import MayReplace, is_any, is_interchangeable, is_subclass, to_equal_standard
from tq.serialization.json_values import ConversionError, call_converter
from tq.serialization.library_values import coerce_dict

Standardize = Callable[[Any, Any], Any]
_CONVERTERS: Final = ConverterCache()


def standardize(value: Any, hint: Any, may_replace_untyped: MayReplace = is_subclass) -> Any:
    """Return a copy in which the values of libraries are equal standard values, or the same object if there are none.

    Without a type hint, nothing says that another class is wanted, so ``may_replace_untyped`` decides.
    """
    if hint.__class__ is Hints:
        return coerce_dict(value, value, (standardize(item, hint.get(name, Any)) for name, item in value.items()))
    may_replace = may_replace_untyped if hint is Any else is_any
    try:
        return call_converter(partial(to_equal_standard, may_replace=may_replace), value)
    except ConversionError, RecursionError:  # The caller reports why the original value was rejected.
        return value


def standardize_step_result(value: Any, hint: Any) -> Any:
    """Like ``standardize``. Without a type hint, the step's caller expects the methods of the returned class."""
    return standardize(value, hint, is_interchangeable)


def encode_coercing(codec: Codec, value: Any, hint: Any) -> tuple[str, bytes]:
    """Serialize a value like ``codec.encode``, and coerce it if the codec rejects it."""
    return call_coercing(codec.encode, value, hint)[1]


def call_coercing[T](
    function: Callable[[Any, Any], T], value: Any, hint: Any, standardize: Standardize | None = standardize
) -> tuple[Any, T]:
    """Call ``function(value, hint)``, and again with a coerced or standardized value if it raises ``InvalidRequest``.

    Returns the value that the function accepted, and the function's result.
    """
    try:
        return value, function(value, hint)
    except InvalidRequest:
        try:
            coerced = coerce(value, hint)
            if coerced is value:
                raise
            return coerced, function(coerced, hint)
        except InvalidRequest as rejection:
            if standardize is None or (standard := standardize(value, hint)) is value:
                raise
            return _call_standardized(function, standard, hint, rejection)


def _call_standardized[T](
    function: Callable[[Any, Any], T], standard: Any, hint: Any, rejection: InvalidRequest
) -> tuple[Any, T]:
    try:
        return call_coercing(function, standard, hint, standardize=None)
    except InvalidRequest as error:
        # For the same location, only the earlier error names the class that the caller passed.
        raise (rejection if error.detail.get("field") == rejection.detail.get("field") else error) from None


def coerce(value: Any, hint: Any) -> Any:
    """Return a coerced copy of a value or of a call's arguments, or the same object if nothing can be coerced."""
    if hint.__class__ is Hints:
        return coerce_dict(value, value, (coerce(item, hint.get(name, Any)) for name, item in value.items()))
    try:
        return call_converter(_converter_for(hint).coerce, value)
    except ConversionError, RecursionError:  # The caller reports why the original value was rejected.
        return value


def has_user_class(hint: Any) -> bool:
    """Return whether a type, or one of a function's parameter types, contains a class such as a dataclass or enum."""
    return any(map(has_user_class, hint.values())) if hint.__class__ is Hints else _converter_for(hint).has_user_class


def _converter_for(hint: Any) -> Converter:
    try:
        return _CONVERTERS.get(hint)
    except ConversionError:  # Steps and custom codecs allow types that have no JSON form.
        return UntypedConverter()
