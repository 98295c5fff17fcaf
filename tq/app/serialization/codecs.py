"""Serialization of task arguments and results.

``JsonCodec`` is the default. It follows the function's type hints, so the submitter and the worker must declare the
same signature (see ``tq.app.serialization.typed_json``). tq deliberately has no codec that can execute code while
decoding, such as pickle.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, Protocol

from tq.app.serialization.class_fields import Unknown
from tq.app.serialization.converters import Carrier
from tq.app.serialization.error_text import place_of
from tq.app.serialization.json_values import Fault, Unfit
from tq.app.serialization.typed_json import carrier_of
from tq.errors import InvalidRequest

JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
RESULT: Final = "the result"  # The name of a return value in messages and in `detail["field"]`.
PLACE_CHARS_MAX: Final = 100  # of where a value stands, in a message


class Codec(Protocol):
    """The interface for serializing task arguments and results.

    Implement it to use another format, encryption or compression, and pass an instance as ``codec=`` to ``App`` or
    ``@app.task``. Both methods must be thread-safe.

    For a call's arguments, the value is a dict of the supplied arguments by parameter name, and ``hint`` is a dict of
    the parameters' types. For a result, ``hint`` is the declared return type. A codec may ignore ``hint``.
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
    """Types by parameter, of a call. The same object each time, so that a codec may keep by it what it found out."""


class _Call(NamedTuple):
    """What is known of the calls of one function. hints: kept alive, and so is their id."""

    hints: Hints
    is_bytes: bool
    carriers: dict[str, Carrier]  # by parameter, of those that were carried already


class JsonCodec:
    """The default codec, which serializes values as JSON according to their type hints.

    A value either arrives equal to what was sent, or is rejected with an error that identifies the offending field.

    Raw bytes bypass JSON and use the content type ``application/octet-stream``. This applies to a ``bytes`` result, and
    to the argument of a task whose only parameter is declared as ``bytes``.
    """

    def __init__(self) -> None:
        self._calls: dict[int, _Call] = {}
        self._results: dict[int, tuple[Any, Carrier]] = {}

    # ---- a call ------------------------------------------------------------------------------------

    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        """Serialize a call's arguments or a result, and return ``(content type, data)``. See ``Codec.encode``.

        Raises:
            InvalidRequest: A value does not match its type hint or cannot be serialized. The message identifies the
                argument and the field.
        """
        if hint.__class__ is Hints:
            return self._encode_call(value, hint)
        if value.__class__ is bytes:
            return BYTES, value
        if isinstance(value, (bytearray, memoryview)):
            return BYTES, bytes(value)
        try:
            carrier = self._of_result(hint)
            return JSON, _written(value if value.__class__ in carrier.classes else carrier.to_plain(value))
        except Unfit as error:
            raise _refused(RESULT, error.fault) from error

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        """Deserialize a call's arguments or a result to the declared types. See ``Codec.decode``.

        Raises:
            InvalidRequest: The data is not JSON or does not match the type hint. The message identifies the argument
                and the field.
        """
        if hint.__class__ is Hints:
            return self._decode_call(data, content_type, hint)
        if content_type == BYTES or (hint is bytes and content_type != JSON):
            return bytearray(data) if hint is bytearray else data
        if not data:
            return None  # what a function returns that returns nothing
        _check(content_type, "result")
        plain = _loads(data, RESULT)
        try:
            return self._of_result(hint).from_plain(plain)
        except Unfit as error:
            raise _refused(RESULT, error.fault) from error

    def check(self, hint: Any, what: str, *, may_be_unknown: bool = False) -> None:
        """Raise ``InvalidRequest`` if no value of this type can be serialized.

        With ``may_be_unknown``, the hint may refer to names that are not defined yet.
        """
        try:
            carrier_of(hint)
        except Unknown as error:
            if not may_be_unknown:
                raise _refused(what, error.fault) from error
        except Unfit as error:
            raise _refused(what, error.fault) from error

    def _encode_call(self, arguments: Mapping[str, Any], hints: Hints) -> tuple[str, bytes]:
        call = self._calls.get(id(hints)) or self._of_call(hints)
        if call.is_bytes:
            return BYTES, _bytes_of(arguments, hints)
        carriers = call.carriers
        plain = {}
        name = ""
        try:
            for name, value in arguments.items():
                carrier = carriers.get(name)
                if carrier is None:
                    carrier = carriers[name] = carrier_of(hints.get(name, Any))
                plain[name] = value if value.__class__ in carrier.classes else carrier.to_plain(value)
            return JSON, _dumps(plain)
        except Unfit as error:
            raise _refused(f"argument {name!r}", error.fault) from error
        except (ValueError, RecursionError) as error:  # of what writes JSON
            for name, value in plain.items():
                _check_written(f"argument {name!r}", value)
            raise InvalidRequest(f"the arguments cannot be serialized as JSON: {error}") from error

    def _decode_call(self, data: bytes, content_type: str, hints: Hints) -> dict[str, Any]:
        call = self._calls.get(id(hints)) or self._of_call(hints)
        if call.is_bytes:
            return {next(iter(hints)): data}
        if not data:
            return {}
        if content_type != JSON:
            _check(content_type, "payload")
        plain = _loads(data, "the payload")
        if plain.__class__ is not dict:
            raise InvalidRequest(
                'the payload must be a JSON object that maps parameter names to values, such as {"a": 1}'
            )
        carriers = call.carriers
        name = ""
        try:
            for name, value in plain.items():
                carrier = carriers.get(name)
                if carrier is None:
                    if name not in hints:
                        continue
                    carrier = carriers[name] = carrier_of(hints[name])
                if value.__class__ not in carrier.classes:
                    plain[name] = carrier.from_plain(value)
            return plain
        except Unfit as error:
            raise _refused(f"argument {name!r}", error.fault) from error

    # ---- what is kept ------------------------------------------------------------------------------

    def _of_call(self, hints: Hints) -> _Call:
        call = self._calls[id(hints)] = _Call(hints, _is_bytes(hints), {})
        return call

    def _of_result(self, hint: Any) -> Carrier:
        found = self._results.get(id(hint))
        if found is None:
            found = self._results[id(hint)] = (hint, carrier_of(hint))
        return found[1]


# ---- JSON ------------------------------------------------------------------------------------------------


def _no_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


def _encode_of(encoder: json.JSONEncoder) -> Callable[[Any], str]:
    """Its ``encode``, which would build the same machine of C for each value: that takes longer than most values do."""
    make = getattr(json.encoder, "c_make_encoder", None)
    if make is None:  # an interpreter without it
        return encoder.encode
    text = json.encoder.encode_basestring
    iterate = make(None, encoder.default, text, None, ":", ",", encoder.sort_keys, encoder.skipkeys, encoder.allow_nan)
    join = "".join
    return lambda plain: join(iterate(plain, 0))


_encoder = json.JSONEncoder(ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":"))
_decoder = json.JSONDecoder(parse_constant=_no_constant)
_encode = _encode_of(_encoder)
_decode = _decoder.decode
_decode_bare = _decoder.raw_decode


def _dumps(plain: Any) -> bytes:
    return _encode(plain).encode()


_BEGINS: Final = frozenset('{["-0123456789tfn')
"""What JSON may begin with, but for white space."""


def _loads(data: bytes, what: str) -> Any:
    try:
        text = data.decode()
        if text[:1] in _BEGINS:  # no white space to look for in front, in half the time
            value, end = _decode_bare(text)
            if end == len(text):
                return value
        return _decode(text)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"{what} is not valid JSON: {error}") from error


def _written(plain: Any) -> bytes:
    """Raises Unfit."""
    try:
        return _dumps(plain)
    except (ValueError, RecursionError) as error:
        raise _unwritable(plain, error) from error


def _check_written(what: str, plain: Any) -> None:
    try:
        _written(plain)
    except Unfit as error:
        raise _refused(what, error.fault) from error


def _unwritable(plain: Any, error: Exception) -> Unfit:
    """What JSON is not written of though its class is right, with the place of the innermost part that is wrong."""
    parts: Any = plain.items() if plain.__class__ is dict else enumerate(plain) if plain.__class__ is list else ()
    for key, part in () if isinstance(error, RecursionError) else parts:
        try:
            _dumps(part)
        except ValueError as inner:
            return _unwritable(part, inner).within(place_of(key))
    match error:
        case UnicodeEncodeError():
            return Unfit(
                "the string contains an unpaired surrogate, which is not valid Unicode. Send it as bytes, for "
                "example with `os.fsencode()`"
            )
        case RecursionError():
            return Unfit("the value is nested too deeply")
        case _:
            return Unfit(
                f"the number has too many digits for JSON ({error.args[0].partition(' for ')[0]}). Send it as a "
                "string, for example with `hex()`"
            )


# ---- small things ----------------------------------------------------------------------------------------


def _is_bytes(hints: Hints) -> bool:
    """The one parameter is declared as bytes."""
    return len(hints) == 1 and next(iter(hints.values())) is bytes


def _bytes_of(arguments: Mapping[str, Any], hints: Hints) -> bytes:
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
    raise InvalidRequest.of(f"argument {name!r}", value, "must be bytes")


def _check(content_type: str, what: str) -> None:
    """``""`` and plain bytes are taken for JSON: who submits from a shell or another language says no more."""
    if content_type not in ("", BYTES, JSON) and content_type.partition(";")[0].strip() != JSON:
        raise InvalidRequest(
            f"the {what} has the content type {content_type}, but this task's codec reads {JSON}. Use the same codec "
            "on the submitting side and in the worker.",
            detail={"content_type": content_type},
        )


def invalid_result_message(function: str, error: InvalidRequest) -> str:
    """Describe a codec's rejection of the value that a task or step returned. ``function`` names that task or step."""
    field = str(error.detail.get("field"))
    if "why" not in error.detail or not field.startswith(RESULT):  # The error comes from a custom codec.
        return f"{function} returned an invalid result: {error.message}"
    location = field.removeprefix(RESULT)
    return f"{function} returned an invalid result{location and f' at result{location}'}: {error.detail['why']}"


def _refused(what: str, fault: Fault) -> InvalidRequest:
    place = fault.place if len(fault.place) <= PLACE_CHARS_MAX else fault.place[:PLACE_CHARS_MAX] + "..."
    return InvalidRequest(f"{what}{place}: {fault.why}", detail={"field": what + place, "why": fault.why})
