"""Encodes requests on the caller's thread, so that an invalid request fails only its own call.

A broker closes a connection that violates the protocol, which would affect every call on it. Each request is therefore
decoded here first, exactly as a broker would. The ``PREVALIDATED`` requests, which include the large and frequent ones,
skip this check.
"""

import re
from typing import Final, NoReturn

import attrs

from tq.client.validation import check_encodable
from tq.errors import InvalidRequest, ProtocolError, Unsupported
from tq.protocol import messages as m
from tq.protocol.codec import REPLY_BIT, decode, encode
from tq.protocol.connection import ClientConnection, State
from tq.protocol.frames import HEADER_BYTES, encode_header

PREVALIDATED: Final = frozenset(
    {
        m.SubmitTask,
        m.TaskResult,
        m.GetTask,
        m.WaitTask,
        m.ExplainTask,
        m.CancelTask,
        m.Queues,
        m.Workers,
        m.Stats,
        m.ClusterStatus,
        m.Ping,
    }
)
"""The requests whose fields are all validated where they are built."""
PYTHON_TYPE_NAMES: Final = {"bool": "True or False", "bytes": "bytes", "list": "a list", "dict": "a dict"}
_FIELD_PATTERN: Final = re.compile(r"[A-Z]\.(\w+)(?:\.(\w+))?")


class Connection(ClientConnection):
    """A client connection that can also send requests that are already encoded."""

    def send_encoded(self, rid: int, reply_type: int, frame: bytes) -> bytes:
        """Record that request ``rid`` awaits a reply of ``reply_type``, and return ``frame`` for the caller to send.

        Like ``send``, this does no I/O. The connection must be open.
        """
        assert self.state is State.OPEN, f"cannot send a request while the connection is {self.state.value}"
        assert rid not in self._in_flight, f"request ID {rid} is already in flight"
        self._in_flight[rid] = reply_type
        return frame

    @property
    def is_quiet(self) -> bool:
        """Whether no reply is outstanding and no frame is partly received."""
        return not self._in_flight and self._reader.is_at_boundary


def encode_request(message: m.Message) -> tuple[int, bytes]:
    """Return the expected reply's type and the request's frame. Raises ``InvalidRequest`` or ``PayloadTooLarge``."""
    if message.__class__ in PREVALIDATED:  # The fields of these requests were validated when they were built.
        return message.TYPE | REPLY_BIT, encode(message)
    for field in attrs.fields(message.__class__):
        check_encodable(field.name, getattr(message, field.name))
    frame = encode(message)
    try:
        decode(message.TYPE, frame[HEADER_BYTES:])
    except (InvalidRequest, ProtocolError, Unsupported) as error:
        _raise_invalid_argument(message, error)
    return message.TYPE | REPLY_BIT, frame


def parse_single_reply(data: bytes, rid: int, reply_type: int) -> m.Message | None:
    """Return the reply to request ``rid`` if ``data`` is exactly that one frame, otherwise None."""
    body = data[HEADER_BYTES:]
    if data[:HEADER_BYTES] != encode_header(reply_type, len(body)):
        return None
    try:
        reply = decode(reply_type, body)
    except ProtocolError:
        return None  # The I/O thread will parse the data again and report the error.
    return reply if reply.rid == rid else None  # type: ignore[attr-defined]  # Every reply has a rid.


def _raise_invalid_argument(message: m.Message, error: InvalidRequest | ProtocolError | Unsupported) -> NoReturn:
    """Raise ``InvalidRequest`` for a message that failed protocol validation, naming the caller's argument.

    Message fields are named after method arguments, so the name is taken from the field path in the error. CBOR type
    names in the constraint are replaced with Python's.
    """
    match = _FIELD_PATTERN.search(str(error.detail.get("field")))
    if match is None:
        raise InvalidRequest(error.message) from error
    # The path names a field of the message, and may continue with a key if that field is a dictionary.
    name, key = match.groups()
    value = getattr(message, name)
    if key is not None and isinstance(value, dict):
        name, value = key, value.get(key)
    constraint = PYTHON_TYPE_NAMES.get(error.detail.get("type", ""), error.detail.get("bound"))
    facts = {"range": error.detail["range"]} if "range" in error.detail else {}
    raise InvalidRequest.of(name, value, f"must be {constraint}", **facts) from None
