"""Serialization of task arguments and results.

``JsonCodec`` is the default. It follows the function's type hints, so the submitter and the worker must declare the
same signature (see ``tq.serialization.typed_json``). tq deliberately has no codec that can execute code while
decoding, such as pickle.
"""

import json
import sys
from collections.abc import Hashable, Mapping
from types import GenericAlias, UnionType
from typing import Any, Final, NamedTuple, Protocol

from tq.errors import InvalidRequest
from tq.serialization.converters import Converter
from tq.serialization.dropped_fields import (
    MARK,
    UnknownFieldError,
    is_passed_on,
    is_read_by_task,
    rejecting_dropped_fields,
)
from tq.serialization.enum_names import check_members, read_checksums, write_checksums
from tq.serialization.error_text import format_location
from tq.serialization.json_options import FORCED_OPTIONS, KEY_FORM, VALUE_FORM, JsonOptions, force_options
from tq.serialization.json_values import CONTAINERS, SCALARS, ConversionError, Problem, find_problem, make_fast_encode
from tq.serialization.number_digits import DIGITS, parse_with_digits, using_digits
from tq.serialization.resolve_field_types import UnresolvedTypeError
from tq.serialization.typed_json import build_converter

JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
RESULT: Final = "the result"  # The name of a return value in messages and in `detail["field"]`.
LOCATION_CHARS_MAX: Final = 100  # Longer locations are truncated in error messages.
CACHED_HINTS_MAX: Final = 2_048  # An application can create types and steps at run time.
_PARSED: Final = SCALARS | CONTAINERS | {float}  # The classes that the JSON parser returns.


class Codec(Protocol):
    """The interface for serializing task arguments and results.

    Implement it to use another format, encryption or compression, and pass an instance as ``codec=`` to ``App`` or
    ``@app.task``. Both methods must be thread-safe.

    For a call's arguments, the value is a dict of the supplied arguments by parameter name, and ``hint`` is a dict of
    the parameters' types. For a result, ``hint`` is the declared return type. A codec may ignore ``hint``.

    A codec that encrypts should have the attribute ``encrypts = True``. tq then also protects the hashes of step
    arguments, and leaves values out of its own type errors. Raise ``OSError`` for a temporary failure.
    """

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        """Serialize a call's arguments or a result.

        Args:
            value: A dict of arguments by parameter name, or a result.
            hint: A dict of types by parameter name, or the declared return type.

        Returns:
            A tuple of the content type and the serialized data.

        Raises:
            InvalidRequest: The value cannot be serialized. Other exception types are allowed, but this one is
                preferred.
        """
        ...

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        """Deserialize and return a value that ``encode`` serialized.

        Args:
            data: The serialized data.
            content_type: The content type that the sender specified, or an empty string if it is unknown.
            hint: A dict of types by parameter name, or the declared return type.
        """
        ...


class Hints(dict[str, Any]):
    """A function's parameter types by name.

    The object is reused for every call, so a codec can cache by its identity.
    """


class _ArgumentCache(NamedTuple):
    """The cached converters for one function's arguments.

    It keeps ``hints`` alive, so that their ``id`` stays unique.
    """

    hints: Hints
    is_raw_bytes: bool
    converters: dict[str, Converter]  # By parameter name. Each is built on first use.


class JsonCodec:
    """The default codec, which serializes values as JSON according to their type hints.

    The sender checks that a value reads back equal, and otherwise rejects it with an error that identifies the
    offending field. That check cannot detect a default that the receiver computes differently, and it ignores details
    such as the name of a time zone. The task reference lists these differences under "Values that can change".

    The values that a Pydantic model's default factories have generated arrive unchanged, and its other unset fields
    stay unset. A member of a union keeps its class, or is rejected if a deploy has removed that class from the union.

    Raw bytes bypass JSON and use the content type ``application/octet-stream``. This applies to a ``bytes`` result, and
    to the argument of a task whose only parameter is declared as ``bytes``.
    """

    def __init__(self) -> None:
        self._set_form(VALUE_FORM)

    @classmethod
    def _with_form(cls, form: JsonOptions) -> JsonCodec:
        """Return a codec that writes another form, such as the one from which stored keys are hashed."""
        codec = cls()
        cls._set_form(codec, form)
        return codec

    def _set_form(self, form: JsonOptions) -> None:
        self._options = form
        self._argument_caches: dict[int, _ArgumentCache] = {}  # By the `id` of a function's parameter types.
        self._result_converters = ConverterCache(form)
        self._checked_types = ConverterCache()  # Tasks share types, and a worker checks each task a second time.

    # ---- Encoding and decoding -----------------------------------------------------------------------

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        """Serialize a call's arguments or a result, and return ``(content type, data)``. See ``Codec.encode``.

        Raises:
            InvalidRequest: A value does not match its type hint or cannot be serialized. The message identifies the
                argument and the field.
        """
        if self._options is not VALUE_FORM and FORCED_OPTIONS.get() is None:
            with force_options(self._options):  # The converters then treat the value as one that is only hashed.
                return self.encode(value, hint)
        # `Hints` holds parameter types, so `value` is a call's arguments.
        if hint.__class__ is Hints:
            return self._encode_call(value, hint)
        if value.__class__ is bytes:
            return BYTES, value
        if isinstance(value, (bytearray, memoryview)):
            return BYTES, bytes(value)
        try:
            converter = self._result_converters.get(hint)
            data = _dumps_checked(value if value.__class__ in converter.passthrough_types else converter.to_json(value))
            if (converter.has_model or converter.has_enum) and is_passed_on():
                data += _describe((value,) if converter.has_enum else (), has_model=converter.has_model)
            return JSON, data
        except ConversionError as error:
            raise _to_invalid_request(RESULT, error.problem) from error

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        """Deserialize a call's arguments or a result to the declared types. See ``Codec.decode``.

        Raises:
            InvalidRequest: The data is not JSON or does not match the type hint. The message identifies the argument
                and the field.
        """
        if hint.__class__ is Hints:
            return self._decode_call(data, content_type, hint)
        if content_type == BYTES or (hint is bytes and content_type != JSON):
            self._check_raw(content_type, "result")
            return bytearray(data) if hint is bytearray else data
        if not data:
            return None  # The function returned None.
        _check_content_type(content_type, "result")
        json_value = _loads(data, RESULT)
        try:
            converter = self._result_converters.get(hint)
            if converter.has_model and data.endswith(MARK) and is_read_by_task():
                with rejecting_dropped_fields(allows_subclasses=True):
                    value = converter.from_json(json_value)
            else:
                value = converter.from_json(json_value)
            if converter.has_enum:
                check_members(value, read_checksums(data))
            return value
        except ConversionError as error:
            raise _to_decoding_error(RESULT, error) from error

    # The parameter names are part of the released interface.
    def check(self, hint: Any, what: str, *, may_be_unknown: bool = False) -> None:
        """Raise ``InvalidRequest`` if no value of this type can be serialized.

        With ``may_be_unknown``, the hint may refer to names that are not defined yet.
        """
        try:
            self._checked_types.get(hint)
        except UnresolvedTypeError as error:
            if not may_be_unknown:
                raise _to_invalid_request(what, error.problem) from error
        except ConversionError as error:
            raise _to_invalid_request(what, error.problem) from error

    def _to_parsed_call(self, arguments: Mapping[str, Any], hints: Hints) -> dict[str, Any] | bytes:
        """Return the parsed JSON that ``encode`` would write for a call, or its raw bytes.

        Arguments that are all plain JSON are returned as they are. The caller must check that they can be written.
        """
        cache = self._argument_caches.get(id(hints)) or self._create_argument_cache(hints)
        if cache.is_raw_bytes:
            return _extract_bytes(arguments, hints)
        for name, value in arguments.items():
            converter = cache.converters.get(name)
            if (
                converter is None
                or value.__class__ not in converter.passthrough_types
                or value.__class__ not in _PARSED
            ):
                break
        else:
            return dict(arguments)
        with force_options(FORCED_OPTIONS.get() or self._options):
            converted, _has_model, _with_enums = self._convert_call(arguments, hints, cache.converters)
        is_parsed = all(value is arguments[name] and value.__class__ in _PARSED for name, value in converted.items())
        return converted if is_parsed else _raw_decode(_dump_arguments(converted).decode())[0]

    def _encode_call(self, arguments: Mapping[str, Any], hints: Hints) -> tuple[str, bytes]:
        """Serialize a call's arguments as one JSON object, or as raw bytes if the only parameter is ``bytes``."""
        cache = self._argument_caches.get(id(hints)) or self._create_argument_cache(hints)
        if cache.is_raw_bytes:
            return BYTES, _extract_bytes(arguments, hints)
        json_arguments, has_model, with_enums = self._convert_call(arguments, hints, cache.converters)
        data = _dump_arguments(json_arguments)
        return JSON, data + _describe(with_enums, has_model=has_model) if has_model or with_enums else data

    def _convert_call(
        self, arguments: Mapping[str, Any], hints: Hints, converters: dict[str, Converter]
    ) -> tuple[dict[str, Any], bool, tuple[Any, ...]]:
        """Return a call's arguments as JSON values, whether they may contain a model, and those that may have enums."""
        json_arguments = {}
        name, has_model = "", False
        with_enums: tuple[Any, ...] = ()
        try:
            for name, value in arguments.items():
                converter = converters.get(name)
                if converter is None:
                    converter = converters[name] = build_converter(hints.get(name, Any), self._options)
                if value.__class__ in converter.passthrough_types:
                    json_arguments[name] = value
                else:
                    json_arguments[name], has_model = converter.to_json(value), has_model or converter.has_model
                    if converter.has_enum:
                        with_enums += (value,)
        except ConversionError as error:
            raise _to_invalid_request(f"argument {name!r}", error.problem) from error
        except (ValueError, RecursionError) as error:
            raise _unwritable_arguments_error(json_arguments, error) from error
        return json_arguments, has_model, with_enums

    def _decode_call(self, data: bytes, content_type: str, hints: Hints) -> dict[str, Any]:
        """Deserialize a payload into arguments by name. Unknown names are kept, so that binding can report them."""
        cache = self._argument_caches.get(id(hints)) or self._create_argument_cache(hints)
        if cache.is_raw_bytes:
            self._check_raw(content_type, "payload")
            return {next(iter(hints)): data}
        if not data:
            return {}
        if content_type != JSON:
            _check_content_type(content_type, "payload")
        arguments = _loads(data, "the payload")
        if arguments.__class__ is not dict:
            raise InvalidRequest(
                'the payload must be a JSON object that maps parameter names to values, such as {"a": 1}'
            )
        return self._convert_arguments(arguments, data, hints, cache.converters)

    def _convert_arguments(
        self, arguments: dict[str, Any], data: bytes, hints: Hints, converters: dict[str, Converter]
    ) -> dict[str, Any]:
        """Replace the JSON values that were parsed from ``data`` with values of their declared types."""
        name, converter = "", None
        try:
            for name, value in arguments.items():
                converter = converters.get(name)
                if converter is None:
                    if name not in hints:
                        continue
                    converter = converters[name] = build_converter(hints[name], self._options)
                if value.__class__ in converter.passthrough_types:
                    continue
                if converter.has_model and data.endswith(MARK):
                    with rejecting_dropped_fields(allows_subclasses=False):
                        arguments[name] = converter.from_json(value)
                else:
                    arguments[name] = converter.from_json(value)
                if converter.has_enum:
                    check_members(arguments[name], read_checksums(data))
            return arguments
        except ConversionError as error:
            if converter is None or not converter.has_decimal or DIGITS.get() is not None:
                raise _to_decoding_error(f"argument {name!r}", error) from error
        arguments, digits = parse_with_digits(data)
        with using_digits(digits):
            return self._convert_arguments(arguments, data, hints, converters)

    def _check_raw(self, content_type: str, label: str) -> None:
        """Reject raw bytes that another codec has marked with a suffix, for example because it encrypted them."""
        if content_type.startswith(BYTES + "+") and self.__class__ is JsonCodec:
            _check_content_type(content_type, label)

    # ---- Caches --------------------------------------------------------------------------------------

    def _create_argument_cache(self, hints: Hints) -> _ArgumentCache:
        """Store a new cache under ``id(hints)``, which works because a function always passes the same object."""
        _clear_if_full(self._argument_caches)
        cache = self._argument_caches[id(hints)] = _ArgumentCache(
            hints, is_raw_bytes=_is_raw_bytes(hints), converters={}
        )
        return cache


class ConverterCache:
    """The converters of recently used type hints."""

    def __init__(self, options: JsonOptions = KEY_FORM) -> None:
        self._options = options
        self._entries: dict[Hashable, tuple[Any, Converter]] = {}  # Holding the hint keeps its key unique.

    def __reduce__(self) -> Any:
        return ConverterCache, (self._options,)  # Converters cannot be pickled, and the keys are addresses.

    def get(self, hint: Any) -> Converter:
        key = _cache_key(hint)
        cached = self._entries.get(key)
        if cached is None:
            _clear_if_full(self._entries)
            cached = self._entries[key] = (hint, build_converter(hint, self._options))
        return cached[1]


def _cache_key(hint: Any) -> Hashable:
    """Identify a hint by its parts, because each evaluation of ``list[A]`` or ``A | B`` creates a new object.

    The hint itself cannot be the key. It may be unhashable, and ``A | B`` equals ``B | A`` but decodes differently.
    """
    if type(hint) is UnionType:
        return (UnionType, *map(_cache_key, hint.__args__))
    if type(hint) is GenericAlias and hint.__origin__ in (list, dict):
        return (hint.__origin__, *map(_cache_key, hint.__args__))
    return id(hint)


def _clear_if_full(cache: dict[Any, Any]) -> None:
    """Make space in a cache. Unlike the eviction of one item, this needs no lock."""
    if len(cache) >= CACHED_HINTS_MAX:
        cache.clear()


# ---- JSON --------------------------------------------------------------------------------------------


def _reject_constant(name: str) -> None:
    """Reject ``NaN`` and ``Infinity``, which Python's JSON decoder would otherwise accept."""
    raise ValueError(f"{name} is not valid JSON")


_encoder = json.JSONEncoder(ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":"))
_decoder = json.JSONDecoder(parse_constant=_reject_constant)
_encode = make_fast_encode(_encoder)
_decode = _decoder.decode
_raw_decode = _decoder.raw_decode


def _dumps(json_value: Any) -> bytes:
    return _encode(json_value).encode()


def _describe(with_enums: tuple[Any, ...], *, has_model: bool) -> bytes:
    """Return the whitespace with which a reader detects a changed class. A key has none, as it must never change."""
    if FORCED_OPTIONS.get() is not None:
        return b""
    return (write_checksums(with_enums) if with_enums else b"") + MARK * has_model


_JSON_FIRST_CHARS: Final = frozenset('{["-0123456789tfn')
"""The characters that a JSON document can start with, apart from whitespace."""
_MARK_TEXT: Final = MARK.decode()


def _loads(data: bytes, label: str) -> Any:
    """Parse JSON. Raises ``InvalidRequest``, in which ``label`` names the data."""
    try:
        text = data.decode()
        if text[:1] in _JSON_FIRST_CHARS:  # Without leading whitespace, `raw_decode` is twice as fast.
            value, end = _raw_decode(text)
            if end == len(text) or text[end:] == _MARK_TEXT:
                return value
        return _decode(text)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"{label} is not valid JSON: {error}") from error


def _dumps_checked(json_value: Any) -> bytes:
    """Serialize a JSON value. Raises ``ConversionError`` with the location of the offending part."""
    try:
        return _dumps(json_value)
    except (ValueError, RecursionError) as error:
        raise _locate_write_error(json_value, error) from error


def _dump_arguments(json_arguments: dict[str, Any]) -> bytes:
    try:
        return _encode(json_arguments).encode()
    except (ValueError, RecursionError) as error:
        raise _unwritable_arguments_error(json_arguments, error) from error


def _unwritable_arguments_error(json_arguments: dict[str, Any], error: Exception) -> InvalidRequest:
    """Return the error for arguments that the JSON encoder has rejected, which names the first such argument."""
    for name, value in json_arguments.items():
        try:
            _dumps_checked(value)
        except ConversionError as rejection:
            return _to_invalid_request(f"argument {name!r}", rejection.problem)
    return InvalidRequest(f"the arguments cannot be serialized as JSON: {error}")


def _locate_write_error(json_value: Any, error: Exception) -> ConversionError:
    """Find the innermost value that the JSON encoder rejects, and return an error with its location.

    Such a value has a JSON type, but is a string with an unpaired surrogate, an integer with too many digits, NaN in a
    Pydantic model, or a structure that is nested too deeply.
    """
    children: Any = (
        json_value.items()
        if json_value.__class__ is dict
        else enumerate(json_value)
        if json_value.__class__ is list
        else ()
    )
    for key, child in () if isinstance(error, RecursionError) else children:
        try:
            _dumps(child)
        except ValueError as child_error:
            return _locate_write_error(child, child_error).prepend_location(format_location(key))
    if isinstance(json_value, float) and (problem := find_problem(json_value)):
        return ConversionError(problem.reason)
    match error:
        case UnicodeEncodeError():
            return ConversionError(
                "the string contains an unpaired surrogate, which is not valid Unicode. Send it as bytes, for "
                "example with `os.fsencode()`"
            )
        case RecursionError():
            return ConversionError("the value is nested too deeply")
        case _:
            return ConversionError(
                f"the number has too many digits for JSON (the limit is {sys.get_int_max_str_digits()}). Send it as a "
                "string, for example with `hex()`"
            )


# ---- Helpers -----------------------------------------------------------------------------------------


def _is_raw_bytes(hints: Hints) -> bool:
    """Return whether the function's only parameter is declared as ``bytes``, so that its payload bypasses JSON."""
    return len(hints) == 1 and next(iter(hints.values())) is bytes


def _extract_bytes(arguments: Mapping[str, Any], hints: Hints) -> bytes:
    """Return a call's single ``bytes`` argument. Raises ``InvalidRequest`` if it is missing or has another type."""
    name = next(iter(hints))
    value = arguments.get(name)
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    if name not in arguments:
        raise InvalidRequest(
            f"argument {name!r} cannot be omitted: it is sent as raw bytes, so the worker could not tell its default "
            "from an empty value. Pass it explicitly.",
            detail={"field": name},
        )
    raise InvalidRequest.of(f"argument {name!r}", value, "must be bytes", label=f"argument {name!r}")


def _check_content_type(content_type: str, label: str) -> None:
    """Raise ``InvalidRequest`` unless the content type may be JSON.

    An empty or ``application/octet-stream`` type is accepted, because shell scripts and other languages often set none.
    """
    if content_type not in ("", BYTES, JSON) and content_type.partition(";")[0].strip() != JSON:
        raise InvalidRequest(
            f"the {label} has the content type {content_type}, but this task's codec reads {JSON}. Use the same codec "
            "on the submitting side and in the worker.",
            detail={"content_type": content_type},
        )


def invalid_result_message(function: str, error: InvalidRequest) -> str:
    """Describe a codec's rejection of the value that a task or step returned. ``function`` names that task or step."""
    if error.detail.get("label") != RESULT:  # The error comes from a custom codec.
        return f"{function} returned an invalid result: {error.message}"
    location = error.detail["location"]
    return f"{function} returned an invalid result{location and f' at result{location}'}: {error.detail['why']}"


def _to_invalid_request(label: str, problem: Problem) -> InvalidRequest:
    """Turn a conversion problem into the public error. ``label`` names the argument or result."""
    location = (
        problem.location
        if len(problem.location) <= LOCATION_CHARS_MAX
        else problem.location[:LOCATION_CHARS_MAX] + "..."
    )
    return InvalidRequest(
        f"{label}{location}: {problem.reason}",
        detail={"field": label + location, "label": label, "location": location, "why": problem.reason},
    )


def _to_decoding_error(label: str, error: ConversionError) -> InvalidRequest:
    rejection = _to_invalid_request(label, error.problem)
    if isinstance(error, UnknownFieldError):
        rejection.detail["is_unknown"] = True
    return rejection


DEFAULT_CODEC: Final = JsonCodec()
"""The codec of the steps that a low-level handler calls."""
