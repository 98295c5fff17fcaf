"""A request's bytes. They are made on the thread of its caller, so what cannot be sent
is that caller's error and nobody else's.

A broker ends a connection that brings what is not our protocol, with all calls on it. So each request is
first read back here as a broker reads it. Left out are those that are made of checked parts alone, which
are also the large and the frequent ones.
"""

from __future__ import annotations

import re
from typing import Final, NoReturn

import attrs

from tq import limits
from tq.client.validation import check_encodable
from tq.errors import InvalidRequest, ProtocolError, Unsupported
from tq.protocol import messages as m
from tq.protocol.codec import REPLY_BIT, decode, encode
from tq.protocol.connection import ClientConnection, State
from tq.protocol.frames import HEADER_BYTES, FrameReader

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
"""What is in them was judged where they are made."""
PYTHON_TYPE_NAMES: Final = {
    "a boolean": "True or False", "a byte string": "bytes", "an array": "a list", "a map": "a dict",
}  # fmt: skip
_FIELD_PATTERN: Final = re.compile(r"[A-Z]\.(\w+)(?:\.(\w+))?")


class Connection(ClientConnection):
    """Takes requests whose bytes are there already, too."""

    def send_encoded(self, rid: int, reply: int, frame: bytes) -> bytes:
        """As ``send``, on an open connection. reply: the number of the message that answers it."""
        assert self.state is State.OPEN, f"cannot send a request while the connection is {self.state.value}"
        assert rid not in self._in_flight, f"request ID {rid} is already in flight"
        self._in_flight[rid] = reply
        return frame

    @property
    def is_quiet(self) -> bool:
        """Nothing is to be answered, and nothing has come in part."""
        return not self._in_flight and self._reader.is_at_boundary


def encode_request(message: m.Message) -> tuple[int, bytes]:
    """The number of its reply, and its frame. Raises InvalidRequest, PayloadTooLarge."""
    if message.__class__ in PREVALIDATED:
        return message.TYPE | REPLY_BIT, encode(message)
    for field in attrs.fields(message.__class__):
        check_encodable(field.name, getattr(message, field.name))
    frame = encode(message)
    try:
        decode(message.TYPE, frame[HEADER_BYTES:])
    except (InvalidRequest, ProtocolError, Unsupported) as error:
        _raise_invalid_argument(message, error)
    return message.TYPE | REPLY_BIT, frame


def parse_single_reply(data: bytes, rid: int, type_: int) -> m.Message | None:
    """The reply to that request, if these bytes are its frame and nothing else."""
    reader = FrameReader(limits.FRAME_BYTES_MAX)
    reader.receive(data)
    try:
        frame = reader.next_frame()
        if frame is None or frame[0] != type_ or not reader.is_at_boundary:
            return None
        reply = decode(*frame)
    except ProtocolError:
        return None  # the connection is over; who has it says so
    return reply if reply.rid == rid else None  # type: ignore[attr-defined]  # every reply has one


def _raise_invalid_argument(message: m.Message, error: InvalidRequest | ProtocolError | Unsupported) -> NoReturn:
    """In the words of who called: a field of a message has the name of the argument that it comes from."""
    found = _FIELD_PATTERN.search(str(error.detail.get("field")))
    if found is None:
        raise InvalidRequest(error.message) from error
    name, key = found.groups()
    value = getattr(message, name)
    if key is not None and isinstance(value, dict):
        name, value = key, value.get(key)
    bound = str(error.detail.get("bound"))
    raise InvalidRequest.of(name, value, f"must be {PYTHON_TYPE_NAMES.get(bound, bound)}") from None
