"""Messages to frames and back.

``decode`` is total. What is wrong with the bytes, or of the wrong CBOR type, is a ProtocolError: the connection is
over. What is wrong with one request (a value out of bounds, a request or a field that this version does not know)
is an InvalidRequest, PayloadTooLarge or Unsupported whose ``detail["rid"]`` says which one to answer. Nothing else
comes out.

One plan a class, made at import from the annotations in ``messages``: for reading, its checks in order; for
writing, a getter of all its fields at once. ``encode`` does not check: its callers are ours.

Rejected: cattrs (ten times the time a message), checks in the classes' own constructors (replies are made by the
thousand from values that are already known to be good).
"""

from __future__ import annotations

import operator
import re
import typing
from collections.abc import Callable
from typing import Any, NoReturn

import attrs

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge, ProtocolError, Unsupported
from tq.model.cbor import check_value_count, dumps, loads_shaped
from tq.protocol import fields as f
from tq.protocol import messages
from tq.protocol.diagnostic import diagnostic
from tq.protocol.frames import encode_frame

Message = messages.Message

REPLY_BIT = 0x80
EXACT_FLOAT_MAX = 1 << 53
REQUEST_VALUES_MAX = 100_000
LARGE_BYTES = 256 * limits.KIB
"""In less than that there cannot be too many."""
REQUEST_TYPE_MAX = 0x3F
"""Requests are 1 .. this; 0x40 .. 0x7E come from the broker unasked; with REPLY_BIT, replies."""


def encode(message: Message) -> bytes:
    """The whole frame. Raises PayloadTooLarge above FRAME_BYTES_MAX."""
    type_, get_fields = _ENCODERS[message.__class__]
    return encode_frame(type_, dumps(get_fields(message)))


def decode(type_: int, body: bytes) -> Message:
    """The message in a frame. What it raises: see above."""
    plan = _DECODERS.get(type_)
    if plan is None:
        _reject_unknown(type_, body)
    cls, checks, fields_min = plan
    try:
        if len(body) > LARGE_BYTES and type_ <= REQUEST_TYPE_MAX:
            check_value_count([body], REQUEST_VALUES_MAX)
        fields = loads_shaped(body)
    except ValueError as error:
        raise ProtocolError(f"cannot decode the body of {message_name(cls)}: {error}") from error
    if fields.__class__ is not list or not fields_min <= len(fields) <= len(checks):
        _reject_shape(type_, cls, checks, fields_min, fields)
    try:
        for check, value in zip(checks, fields):  # noqa: B905  # those left off have defaults
            check(value)
    except (InvalidRequest, PayloadTooLarge) as error:
        if type_ > REQUEST_TYPE_MAX:
            raise ProtocolError(error.message, detail=error.detail) from error
        error.detail["rid"] = fields[0]  # checked first
        raise
    except ProtocolError as error:
        whole = _convert_integral_floats(fields)
        if type_ <= REQUEST_TYPE_MAX and whole is not None:
            return decode(type_, dumps(whole))
        if type(fields[0]) is int:
            error.detail["request"] = fields[0]
        raise
    return cls(*fields)


def _convert_integral_floats(value: Any) -> Any:
    """What the peer meant, or None if there is no such float. Encoders of languages without integers write those from
    2**32 up as floats; fences get there after weeks."""
    if type(value) is float:
        return int(value) if value.is_integer() and abs(value) < EXACT_FLOAT_MAX else None
    if type(value) is list:
        found = [_convert_integral_floats(item) for item in value]
        if all(item is None for item in found):
            return None
        return [item if new is None else new for item, new in zip(value, found, strict=True)]
    return None


def _reject_shape(type_: int, cls: type[Message], checks: tuple[f.Check, ...], least: int, fields: Any) -> NoReturn:
    most, name = len(checks), message_name(cls)
    if type_ <= REQUEST_TYPE_MAX and type(fields) is list and len(fields) > most:
        checks[0](fields[0])
        message = f"{name} has {len(fields)} fields, but this broker supports only {most}. Upgrade the broker"
        raise Unsupported(message, detail={"type": type_, "rid": fields[0]})
    names = [field.name for field in attrs.fields(cls)]
    if type(fields) is list and len(fields) < least:
        missing = ", ".join(names[len(fields) : least])
        raise ProtocolError(f"{name} is missing required fields: {missing}. Its fields are [{', '.join(names)}]")
    shown = f"an array of {len(fields)} items" if type(fields) is list else diagnostic(fields)
    raise ProtocolError(f"the body of {name} is {shown}: it must be the array [{', '.join(names)}]")


def _reject_unknown(type_: int, body: bytes) -> NoReturn:
    """A request that a later version may know is answered if it has a request id in our manner."""
    if not 0 < type_ <= REQUEST_TYPE_MAX:
        raise ProtocolError(f"unknown message type {type_:#04x}")
    try:
        check_value_count([body], REQUEST_VALUES_MAX)
        fields = loads_shaped(body)
    except ValueError as error:
        raise ProtocolError(f"cannot decode the body of message type {type_:#04x}: {error}") from error
    rid = fields[0] if type(fields) is list and fields else None
    if type(rid) is not int or not 0 <= rid <= f.U32_MAX:
        rid = None
    raise Unsupported(f"this broker does not support request type {type_:#04x}", detail={"type": type_, "rid": rid})


def message_name(cls: type[Message]) -> str:
    """As the protocol's page writes it: SUBMIT_TASK, SUBMIT_TASK reply."""
    if cls is messages.ErrorReply:
        return "ERROR"
    if cls.TYPE & REPLY_BIT:
        return (
            f"{message_name(next(one for one in _list_message_classes() if one.TYPE == cls.TYPE & ~REPLY_BIT))} reply"
        )
    return re.sub(r"(?<!^)(?=[A-Z])", "_", cls.__name__).upper().replace("GO_AWAY", "GOAWAY")


# ---- plans -----------------------------------------------------------------------------------------


def _list_message_classes() -> list[type[Message]]:
    """Those that the module names. ``__subclasses__`` also has, until they are collected, the classes without slots
    that attrs made these from."""
    found = [cls for cls in vars(messages).values() if isinstance(cls, type) and issubclass(cls, messages.Message)]
    return [cls for cls in found if "TYPE" in cls.__dict__]


def _build_decoder(cls: type[Message]) -> tuple[type[Message], tuple[f.Check, ...], int]:
    hints = typing.get_type_hints(cls, include_extras=True)
    fields = attrs.fields(cls)
    checks = tuple([_build_field_check(cls, field.name, hints[field.name]) for field in fields])
    return cls, checks, sum(1 for field in fields if field.default is attrs.NOTHING)


def _build_field_check(cls: type[Message], name: str, hint: Any) -> f.Check:
    kind: f.FieldType = hint.__metadata__[0]
    return kind(f"{message_name(cls)}.{name}")


def _build_encoder(cls: type[Message]) -> tuple[int, Callable[[Message], Any]]:
    fields = attrs.fields(cls)
    names = [field.name for field in fields]
    get = operator.attrgetter(*names)
    if cls.LATER:  # peers of the first release refuse what they do not know, so it is sent only to say something
        first = len(names) - cls.LATER
        defaults = tuple([field.default for field in fields[first:]])

        def written(message: Message) -> Any:
            all_ = get(message)
            is_plain = all(
                map(operator.is_, all_[first:], defaults)
            )  # == would ask what a caller gave, which may raise
            return all_[:first] if is_plain else all_

        return cls.TYPE, written
    return cls.TYPE, get if len(names) > 1 else lambda message: (get(message),)


MESSAGES: dict[int, type[Message]] = {cls.TYPE: cls for cls in _list_message_classes()}
_DECODERS = {type_: _build_decoder(cls) for type_, cls in MESSAGES.items()}
_ENCODERS = {cls: _build_encoder(cls) for cls in MESSAGES.values()}

assert len(MESSAGES) == len(_list_message_classes()), "two messages have the same type number"
